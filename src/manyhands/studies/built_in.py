"""The tables of built-in studies and analyses; apart from ``__init__``, which exports the modules that read them."""

from manyhands.catalogue import Catalogue

studies = Catalogue(
    "study",
    {
        "default": "manyhands.studies.presets:default",
        "quick": "manyhands.studies.presets:quick",
        "compare": "manyhands.studies.presets:compare",
        "scaling": "manyhands.studies.presets:scaling",
        "spectrum": "manyhands.studies.presets:spectrum",
        "compression": "manyhands.studies.compression.design:compression",
        "xin-ma": "manyhands.studies.xin_ma.design:xin_ma",
    },
)

#: Analyses turn a study's rows into sentences, verdicts and charts.
analyses = Catalogue(
    "analysis",
    {
        "general": "manyhands.studies.general:analyse",
        "speedup": "manyhands.studies.speedup:analyse",
        "compare": "manyhands.studies.compare:analyse",
        "compression": "manyhands.studies.compression.report:analyse",
        "xin-ma": "manyhands.studies.xin_ma.report:analyse",
    },
)
