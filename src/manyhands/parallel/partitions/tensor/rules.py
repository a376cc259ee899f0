"""Decides which modules are partitioned along the tensor axis, and how: by the user's rules, or by ``auto``.

    mlp.up=column, mlp.down=row, *.attention=heads

A pattern matches the end of a module's path, and ``*`` any text: ``mlp.up`` matches ``blocks.0.mlp.up``,
``blocks.1.mlp.up`` and so on. The rules are:

    column      split the outputs, with these options:
                    gathered    whether to join the outputs after the layer
                    groups      the number of matrices that are stacked in the weight; each of them is split
                    unit        the number of outputs that stay together (a head's width)
    row         split the inputs; it takes the option unit
    channels    split a BatchNorm's channels, or an embedding's width, between a column and a row layer
    heads       split an nn.MultiheadAttention by heads; in a module with split projections, divide the head count
    whole       replicate a module that auto would split

``auto`` finds rules from the model's data flow; see `search`.

An explicit rule is rejected if it changes the output, or if it names a layer with hooks other than an embedding or a
gathered column.
"""

import fnmatch
from collections.abc import Mapping
from dataclasses import dataclass, replace

from torch import nn

from manyhands._internal.grammar import format_call, parse_call, split_specs
from manyhands._internal.number_checks import is_int_at_least
from manyhands.errors import BadInput, UnknownName

RULE_KINDS = ("column", "row", "channels", "heads", "whole")
#: The attributes that an explicit ``heads`` rule divides.
NUM_HEADS_ATTRIBUTES = (
    "heads",
    "n_heads",
    "num_heads",
    "n_head",
    "nhead",
    "num_attention_heads",
    "num_key_value_heads",
)


@dataclass(frozen=True)
class TensorRule:
    """The rule by which one module is sharded for tensor parallelism, such as column or row, with its options."""

    kind: str
    gathered: bool = False
    groups: int = 1
    unit: int = 1

    @property
    def widths(self) -> tuple[int, ...]:
        """For each stacked matrix, the number of features that stay together."""
        return (self.unit,) * self.groups

    def __str__(self) -> str:
        options = {
            k: getattr(self, k) for k in ("gathered", "groups", "unit") if getattr(self, k) != getattr(TensorRule, k)
        }
        return format_call(self.kind, **options)


@dataclass(frozen=True)
class DetectedRule(TensorRule):
    """A rule that ``auto`` has found, with what only the data flow tells."""

    uneven_widths: tuple[int, ...] = ()  # if the stacked matrices differ, as in a fused grouped-query projection
    same_input_as: str = ""  # column layers that name the same layer sum their input's gradient together
    #: For ``heads``: attributes that are scaled to the rank's share, each with the number of units that it spans.
    sizes: tuple[tuple[str, int], ...] = ()
    #: For ``heads``: reshapes whose size is scaled, as (input dims, output dims, dim, whole size, units).
    reshapes: tuple[tuple[int, int, int, int, int], ...] = ()
    #: For ``heads``: parameters that stay whole although each rank computes only a part of their gradient.
    summed: tuple[str, ...] = ()

    @classmethod
    def from_widths(cls, kind: str, widths: tuple[int, ...], same_input_as: str = "") -> DetectedRule:
        """Create the rule for a layer whose stacked matrices have units of these ``widths``."""
        uneven = widths if len(set(widths)) > 1 else ()
        return cls(kind, groups=len(widths), unit=widths[0], uneven_widths=uneven, same_input_as=same_input_as)

    @property
    def widths(self) -> tuple[int, ...]:
        return self.uneven_widths or super().widths

    def __add__(self, other: DetectedRule) -> DetectedRule:
        """Combine the adaptations of two ``heads`` rules for one module."""
        return replace(
            self,
            sizes=self.sizes + other.sizes,
            reshapes=self.reshapes + other.reshapes,
            summed=self.summed + other.summed,
        )


def parse_rules(text: str) -> dict[str, TensorRule]:
    """Parse ``pattern=rule, …`` into sharding rules by module pattern, in order; raise `BadInput` if malformed."""
    rules = {}
    for part in split_specs(text):
        pattern, equals, rule_text = part.partition("=")
        if not equals or not pattern.strip() or not rule_text.strip():
            raise BadInput(f"tensor {part!r}: the form is pattern=rule, e.g. mlp.up=column, mlp.down=row; or auto.")
        call = parse_call(rule_text, kind="tensor rule")
        if call.name not in RULE_KINDS:
            raise UnknownName("tensor rule", call.name, RULE_KINDS)
        try:
            rule = TensorRule(call.name, *call.args, **call.kwargs)
        except TypeError:
            raise BadInput(f"tensor {part!r}: {call.name} takes gathered=, groups= and unit=.") from None
        if not (is_int_at_least(rule.groups, 1) and is_int_at_least(rule.unit, 1)):
            raise BadInput(f"tensor {part!r}: groups and unit must be positive integers.")
        rules[pattern.strip()] = rule
    return rules


def match_patterns(model: nn.Module, rules: Mapping[str, TensorRule]) -> dict[str, TensorRule]:
    """Map each module that a pattern matches to its rule; the last wins. Raise `BadInput` if a pattern matches none."""
    result: dict[str, TensorRule] = {}
    for pattern, rule in rules.items():
        result |= dict.fromkeys(find_matching_paths(model, pattern, rule), rule)
    return {path: rule for path, rule in result.items() if rule.kind != "whole"}


def find_matching_paths(model: nn.Module, pattern: str, rule: TensorRule) -> list[str]:
    """Return the paths of the modules that match a wildcard pattern; raise `BadInput` if there is none."""
    paths = [path for path, _ in model.named_modules() if path]
    result = [
        p for p in paths if any(fnmatch.fnmatchcase(f".{p}", x) for x in (f".{pattern}", f"*.{pattern}", pattern))
    ]
    if not result:
        listed = ", ".join(paths[:12]) + (f" and {len(paths) - 12} more" if len(paths) > 12 else "")
        raise BadInput(
            f"tensor {pattern}={rule}: no module has this name. The model has {listed}; * stands for any part."
        )
    return result


def drop_module_rules(rules: Mapping[str, TensorRule], path: str) -> dict[str, TensorRule]:
    """Return the sharding rules without those for the given module and its submodules."""
    return {p: rule for p, rule in rules.items() if p != path and not p.startswith(f"{path}.")}
