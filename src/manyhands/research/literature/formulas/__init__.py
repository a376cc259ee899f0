"""Published cost models of parallel training, one file per paper, as pure functions in SI units for comparisons.

All use bytes, seconds, bytes per second and operations per second. None of them knows this project's strategies; their
results are compared with what is predicted, simulated and measured. Each file states what is the paper's and what is
derived here from the paper's definitions. Nothing here imports torch.

The rest of the package uses only this table. `roofline` and `winograd` lie outside, since predictions need them.
"""

from manyhands._internal.registry import Registry

formulas = Registry(
    "formula",
    {
        "thakur": "manyhands.research.literature.formulas.thakur:all_reduce_s",
        "hierarchical": "manyhands.research.literature.formulas.hierarchical:all_reduce_s",
        "parameter_server": "manyhands.research.literature.formulas.parameter_server:exchange_s",
        "paleo": "manyhands.research.literature.formulas.paleo:step_s",
        "roofline": "manyhands.planning.prediction.analytic.roofline:compute_min_time_s",
        "winograd": "manyhands.planning.prediction.analytic.winograd:count_multiplications",
        "wait_free": "manyhands.research.literature.formulas.wait_free:backward_s",
        "oyama": "manyhands.research.literature.formulas.oyama:effective_batch",
        "yan": "manyhands.research.literature.formulas.yan:epoch_s",
        "bunch_mode": "manyhands.research.literature.formulas.bunch_mode:crossover_bunch_size",
        "null_step": "manyhands.research.literature.formulas.null_step:step_s",
        "pipeline": "manyhands.research.literature.formulas.pipeline:step_s",
        "megatron": "manyhands.research.literature.formulas.megatron:flops_per_step",
        "checkpoint_interval": "manyhands.research.literature.formulas.checkpoint_interval:compute_daly_interval_s",
    },
)

__all__ = ["formulas"]
