"""The registries of built-in studies and analyses; separate from ``__init__`` to avoid import cycles."""

from manyhands._internal.registry import Catalogue

studies = Catalogue(
    "study",
    {
        "default": "manyhands.studies.presets:default",
        "quick": "manyhands.studies.presets:quick",
        "compare": "manyhands.studies.presets:compare",
        "scaling": "manyhands.studies.presets:scaling",
        "spectrum": "manyhands.studies.presets:spectrum",
        "compression": "manyhands.literature.compression_study.design:compression",
        "xin-ma": "manyhands.literature.xin_ma.design:xin_ma",
    },
)

#: Analyses turn a study's rows into sentences, verdicts and charts.
analyses = Catalogue(
    "analysis",
    {
        "general": "manyhands.studies.analysis.general:analyse",
        "speedup": "manyhands.studies.analysis.speedup:analyse",
        "compare": "manyhands.studies.analysis.compare:analyse",
        "compression": "manyhands.literature.compression_study.report:analyse",
        "xin-ma": "manyhands.literature.xin_ma.report:analyse",
    },
)
