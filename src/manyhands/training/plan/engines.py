"""Choose a plan's execution engine, or reject an incompatible one; ``auto`` stays if the model has to decide.

Whether an engine can compute the user's model is decided by the engine itself once the model is built
(`prediction.auto.engine_choice`).
"""

from dataclasses import replace

from manyhands._internal.graph_switch import are_graphs_on
from manyhands._internal.registry import import_object
from manyhands.communication.topology import Mesh
from manyhands.errors import BadInput
from manyhands.training.plan.context import PlanEnvironment, ProblemList
from manyhands.training.plan.description import Plan
from manyhands.training.plan.partitioning import build_cut

#: An engine or compressor that is chosen automatically, once the model is known.
AUTO = "auto"
#: Plain torch, which works with every plan.
EAGER = "eager"
#: What ``native`` is on the CPU, on a GPU.
GRAPH = "graph"
#: The engines that follow the steps of a user's own loop.
FOLLOWING_ENGINES = (AUTO, "native", GRAPH)


def choose_plan_engine(plan: Plan, mesh: Mesh, device: str, facts: PlanEnvironment, problems: ProblemList) -> str:
    """Return the plan's engine after checking it; ``auto`` becomes ``eager`` if no other engine is possible.

    ``auto`` is always ``eager`` in a simulation, so that its result does not depend on the machine.
    """
    if plan.engine == AUTO and device == "cuda":
        has_graphs = are_graphs_on() and facts.nodes is None and not find_engine_problems(GRAPH, plan, mesh, device)
        return GRAPH if has_graphs else EAGER
    if plan.engine == AUTO:
        # Between hosts, a pipeline has to beat one host's native engine.
        asked = replace(plan, engine="native") if mesh["pipeline"] > 1 and facts.has_several_hosts else plan
        return EAGER if facts.nodes is not None or find_engine_problems("native", asked, mesh, device) else AUTO
    if plan.engine != EAGER:
        problems.extend(find_engine_problems(plan.engine, plan, mesh, device))
    return plan.engine


def find_engine_problems(engine: str, plan: Plan, mesh: Mesh, device: str) -> ProblemList:
    """Return the reasons why an engine other than ``eager`` cannot run this plan.

    ``auto`` and searches give a partitioned model no other engine than ``native``, and that only if its `Cut` supports
    an engine without the plan naming one.
    """
    asked = f"engine={engine}"
    cure = "Use engine=auto or eager"
    problems = ProblemList()
    cut = build_cut(plan, mesh)
    is_supported = cut.supports_engine and (engine in (plan.engine, "native") or not cut.is_partitioned)
    if not is_supported or cut.asked.strategy.updates_during_passes:
        if engine == "native":
            scope = "a whole model, whole pipeline stages or single layers"
            meshes = "only data and pipeline axes, or data and tensor axes without a scheme"
        else:
            scope, meshes = "the whole model on one worker", "only a data axis, shard=0 or 1"
        problems.add(
            f"{asked} with {f'strategy={plan.strategy}' if cut.asked.strategy.updates_during_passes else cut}",
            f"this engine computes {scope}, with weights that do not change during a step.",
            f"{cure}, or a mesh with {meshes}, and a strategy such as synchronous.",
        )
    if plan.precision == "flexpoint" or (engine == "native" and plan.precision != "float32"):
        problems.add(
            f"{asked} with precision={plan.precision}",
            f"this engine computes in {'float32' if engine == 'native' else 'floating point'}.",
            f"{cure}, or precision=float32.",
        )
    if engine == "native" and device == "cuda":
        problems.add(f"{asked} on cuda", "this engine runs only on the CPU.", f"{cure}, or device=cpu.")
    if engine == GRAPH and device != "cuda":
        problems.add(f"{asked} on {device}", "CUDA graphs run only on a GPU.", f"{cure}, or device=cuda.")
    return problems


def find_engine_class_error(name: str) -> str | None:
    """Return why a user's ``my_pkg.module:Name`` is no engine class, or None if it is one."""
    from manyhands.engine.engine import Engine

    try:
        cls = import_object(name, kind="engine")
    except BadInput as e:
        return str(e)
    is_engine = isinstance(cls, type) and issubclass(cls, Engine)
    return None if is_engine else "an engine is a subclass of manyhands.extend.Engine."
