"""Layer pipelining: workers hold different stages of a network, and micro-batches pass through them (survey §V-C).

`schedules` is the table of contents: a new schedule is one file with a pure function ``(ranks, micro_batches)`` that
returns a `schedule.Schedule`, and one line here. `stages` divides a model, by way of `divisible`, and `runtime` runs
any schedule on the stages. `pipedream_strategy`, `pipedream_cut` and `stashing` are for PipeDream, whose stages update
by themselves.
"""

from manyhands.catalogue import Catalogue

schedules = Catalogue(
    "pipeline schedule",
    {
        "gpipe": "manyhands.partition.pipeline.gpipe:gpipe",
        "one_f_one_b": "manyhands.partition.pipeline.one_f_one_b:one_f_one_b",
        "interleaved": "manyhands.partition.pipeline.interleaved:interleaved",
        "zero_bubble": "manyhands.partition.pipeline.zero_bubble:zero_bubble",
        "pipedream": "manyhands.partition.pipeline.pipedream:pipedream",
        "written": "manyhands.partition.pipeline.written:written",
    },
)
