"""Pipeline parallelism: workers hold different stages of a network, and micro-batches pass through them.

Start with `cut.PipelineCut`. `splitting` turns a model into stages, `scheduling` orders their passes, and `runtime`
runs any schedule. `asynchronous` is PipeDream. A new schedule is a pure function ``(ranks, micro_batches)`` that
returns a `PipelineSchedule`, in a file of its own, and one line in `schedules`.
"""

from manyhands._internal.registry import Registry

schedules = Registry(
    "pipeline schedule",
    {
        "gpipe": "manyhands.parallel.partitions.pipeline.scheduling.gpipe:gpipe",
        "one_f_one_b": "manyhands.parallel.partitions.pipeline.scheduling.one_f_one_b:one_f_one_b",
        "interleaved": "manyhands.parallel.partitions.pipeline.scheduling.interleaved:interleaved",
        "zero_bubble": "manyhands.parallel.partitions.pipeline.scheduling.zero_bubble:zero_bubble",
        "pipedream": "manyhands.parallel.partitions.pipeline.scheduling.pipedream:pipedream",
        "written": "manyhands.parallel.partitions.pipeline.scheduling.custom_schedule:custom_schedule",
    },
)
