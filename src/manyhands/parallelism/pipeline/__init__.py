"""Layer pipelining: workers hold different stages of a network, and micro-batches pass through them (survey §V-C).

`schedules` is the table of contents: a new schedule is one file with a pure function ``(ranks, micro_batches)`` that
returns a `schedule.Schedule`, and one line here. `stages` divides a model, by way of `divisible`, and `runtime` runs
any schedule on the stages. `pipedream_strategy`, `pipedream_cut` and `stashing` are for PipeDream, whose stages update
by themselves.
"""

from manyhands._internal.registry import Catalogue

schedules = Catalogue(
    "pipeline schedule",
    {
        "gpipe": "manyhands.parallelism.pipeline.scheduling.gpipe:gpipe",
        "one_f_one_b": "manyhands.parallelism.pipeline.scheduling.one_f_one_b:one_f_one_b",
        "interleaved": "manyhands.parallelism.pipeline.scheduling.interleaved:interleaved",
        "zero_bubble": "manyhands.parallelism.pipeline.scheduling.zero_bubble:zero_bubble",
        "pipedream": "manyhands.parallelism.pipeline.scheduling.pipedream:pipedream",
        "written": "manyhands.parallelism.pipeline.scheduling.custom_schedule:written",
    },
)
