"""The training steps of the two smallest families in JAX, from the same weights and batches as in PyTorch."""

from __future__ import annotations

import itertools
import math
import os
import time
from collections.abc import Sequence
from typing import Any

from benchmarks.engine._step_candidates import DISTINCT_BATCHES, Startup, run_first_steps
from benchmarks.harness import rivals
from benchmarks.harness.rivals import Step
from benchmarks.models import families


def apply_mlp(weights: dict[str, Any], prefix: str, x: Any) -> Any:
    """Apply the layers of `build_tanh_mlp` whose names begin with ``prefix``."""
    from jax import numpy as jnp

    for index in itertools.count(0, 2):
        x = x @ weights[f"{prefix}{index}.weight"].T + weights[f"{prefix}{index}.bias"]
        if f"{prefix}{index + 2}.weight" not in weights:
            break
        x = jnp.tanh(x)
    return x


def ppo_loss(weights: dict[str, Any], *rollout: Any) -> Any:
    """Return `_families.ppo_loss`."""
    from jax import numpy as jnp

    observations, actions, old_log_probs, advantages, returns, old_values = rollout
    clip = families.CLIP_RANGE
    log_std = weights["actor_logstd"]
    log_scale = log_std + 0.5 * math.log(2 * math.pi)
    deviations = (actions - apply_mlp(weights, "actor_mean.", observations)) / jnp.exp(log_std)
    ratio = jnp.exp((-0.5 * deviations**2 - log_scale).sum(1) - old_log_probs)
    policy_loss = jnp.maximum(-advantages * ratio, -advantages * jnp.clip(ratio, 1 - clip, 1 + clip)).mean()
    values = apply_mlp(weights, "critic.", observations)[:, 0]
    clipped_values = old_values + jnp.clip(values - old_values, -clip, clip)
    value_loss = 0.5 * jnp.maximum((values - returns) ** 2, (clipped_values - returns) ** 2).mean()
    return policy_loss - families.ENTROPY_WEIGHT * (0.5 + log_scale).sum() + families.VALUE_WEIGHT * value_loss


def burgers_loss(weights: dict[str, Any], x: Any, t: Any, is_initial: Any) -> Any:
    """Return `_families.burgers_loss`, with derivatives in forward mode, which suits a function of two inputs."""
    import jax
    from jax import numpy as jnp

    def solve(x: Any, t: Any) -> Any:
        return apply_mlp(weights, "", jnp.concatenate([x, t], 1))

    ones = (jnp.ones_like(x),)
    (u, u_x), (_, u_xx) = jax.jvp(lambda x: jax.jvp(lambda x: solve(x, t), (x,), ones), (x,), ones)
    _, u_t = jax.jvp(lambda t: solve(x, t), (t,), ones)
    residual = u_t + u * u_x - families.VISCOSITY * u_xx
    return jnp.mean(residual**2) + jnp.mean(is_initial * (u + jnp.sin(math.pi * x)) ** 2)


LOSSES: dict[str, Any] = {"ppo": ppo_loss, "pinn": burgers_loss}


def start_jax(rank: int, name: str, cores: Sequence[int]) -> tuple[Step, Startup]:
    """Start one jitted function for gradients, clipping and Adam, on flat and donated state."""
    rivals.pin_process(cores)
    os.environ["JAX_PLATFORMS"] = "cpu"
    if len(cores) == 1:
        os.environ["XLA_FLAGS"] = "--xla_cpu_multi_thread_eigen=false"
    import jax
    from jax import numpy as jnp
    from jax.flatten_util import ravel_pytree

    family = families.FAMILIES[name]
    model = family.build_model()
    options = family.optimizer(model.parameters()).defaults
    beta1, beta2 = options["betas"]
    flat, unflatten = ravel_pytree({key: value.numpy() for key, value in model.state_dict().items()})

    def update(state: Any, *batch: Any) -> Any:
        weights, mean, square, count = state
        loss, tree = jax.value_and_grad(LOSSES[name])(unflatten(weights), *batch)
        gradient, _ = ravel_pytree(tree)
        if family.max_grad_norm is not None:
            gradient *= jnp.minimum(1, family.max_grad_norm / (jnp.linalg.norm(gradient) + 1e-6))
        count += 1
        mean = beta1 * mean + (1 - beta1) * gradient
        square = beta2 * square + (1 - beta2) * gradient**2
        weights -= options["lr"] * mean / (1 - beta1**count) / (jnp.sqrt(square / (1 - beta2**count)) + options["eps"])
        return (weights, mean, square, count), loss

    program = jax.jit(update, donate_argnums=0)
    state = flat, jnp.zeros_like(flat), jnp.zeros_like(flat), jnp.zeros(())
    batches = itertools.cycle(
        [[jnp.array(x.numpy()) for x in batch] for batch in family.draw_batches(DISTINCT_BATCHES)]
    )

    def step() -> Any:
        nonlocal state
        state, loss = program(state, *next(batches))
        return loss.block_until_ready()

    return step, run_first_steps(step, time.perf_counter())
