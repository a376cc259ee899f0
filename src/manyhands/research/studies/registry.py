"""The registries of built-in studies and analyses; separate from ``__init__`` to avoid import cycles."""

from manyhands._internal.registry import Registry

studies = Registry(
    "study",
    {
        "default": "manyhands.research.studies.presets:build_default_study",
        "quick": "manyhands.research.studies.presets:build_quick_study",
        "compare": "manyhands.research.studies.presets:build_compare_study",
        "scaling": "manyhands.research.studies.presets:build_scaling_study",
        "spectrum": "manyhands.research.studies.presets:build_spectrum_study",
        "compression": "manyhands.research.literature.compression_study.settings:build_compression_study",
        "xin-ma": "manyhands.research.literature.xin_ma.design:build_xin_ma_study",
    },
)

#: Analyses turn a study's rows into sentences, verdicts and charts.
analyses = Registry(
    "analysis",
    {
        "general": "manyhands.research.studies.analysis.presets:GENERAL",
        "speedup": "manyhands.research.studies.analysis.presets:SPEEDUP",
        "compare": "manyhands.research.studies.analysis.presets:COMPARE",
        "compression": "manyhands.research.literature.compression_study.report:analyze",
        "xin-ma": "manyhands.research.literature.xin_ma.report:analyze",
    },
)
