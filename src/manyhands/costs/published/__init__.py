"""Published models of what training costs, one file per paper: pure functions in SI units, for comparisons.

All use bytes, seconds, bytes per second and operations per second. None of them knows this project's strategies; their
results are compared with what is predicted, simulated and measured. Each file says what is the paper's and what is
derived here from the paper's definitions. Nothing here imports torch.

The rest of the package uses only this table. `roofline` and `winograd` lie outside, since predictions need them.
"""

from manyhands.catalogue import Catalogue

formulas = Catalogue(
    "formula",
    {
        "thakur": "manyhands.costs.published.thakur:all_reduce_s",
        "hierarchical": "manyhands.costs.published.hierarchical:all_reduce_s",
        "parameter_server": "manyhands.costs.published.parameter_server:exchange_s",
        "paleo": "manyhands.costs.published.paleo:step_s",
        "roofline": "manyhands.costs.roofline:seconds",
        "winograd": "manyhands.costs.winograd:multiplications",
        "wait_free": "manyhands.costs.published.wait_free:backward_s",
        "oyama": "manyhands.costs.published.oyama:effective_batch",
        "yan": "manyhands.costs.published.yan:epoch_s",
        "bunch_mode": "manyhands.costs.published.bunch_mode:crossover",
        "null_step": "manyhands.costs.published.null_step:step_s",
        "pipeline": "manyhands.costs.published.pipeline:step_s",
        "megatron": "manyhands.costs.published.megatron:flops_per_step",
        "checkpoint_interval": "manyhands.costs.published.checkpoint_interval:daly_s",
    },
)

__all__ = ["formulas"]
