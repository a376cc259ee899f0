"""The registries of built-in studies and analyses; separate from ``__init__`` to avoid import cycles."""

from manyhands._internal.registry import Registry

studies = Registry(
    "study",
    {
        "default": "manyhands.studies.presets:build_default_study",
        "quick": "manyhands.studies.presets:build_quick_study",
        "compare": "manyhands.studies.presets:build_compare_study",
        "scaling": "manyhands.studies.presets:build_scaling_study",
        "spectrum": "manyhands.studies.presets:build_spectrum_study",
        "compression": "manyhands.literature.compression_study.design:build_compression_study",
        "xin-ma": "manyhands.literature.xin_ma.design:build_xin_ma_study",
    },
)

#: Analyses turn a study's rows into sentences, verdicts and charts.
analyses = Registry(
    "analysis",
    {
        "general": "manyhands.studies.analysis.general:analyze",
        "speedup": "manyhands.studies.analysis.speedup:analyze",
        "compare": "manyhands.studies.analysis.compare:analyze",
        "compression": "manyhands.literature.compression_study.report:analyze",
        "xin-ma": "manyhands.literature.xin_ma.report:analyze",
    },
)
