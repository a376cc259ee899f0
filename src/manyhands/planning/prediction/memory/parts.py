"""The result types of a memory prediction: each worker's peak memory by category, and the maxima over workers."""

from dataclasses import dataclass

from manyhands._internal.records import JsonRecord


@dataclass(frozen=True)
class WorkerMemory(JsonRecord):
    """One worker's peak memory by category, in bytes. The peak occurs in ``phase``: loading, building or training."""

    rank: int
    parameters_B: int
    gradients_B: int
    optimizer_B: int
    activations_B: int
    buffers_B: int
    temporaries_B: int
    mapped_B: int
    data_B: int
    process_B: int
    allocator_B: int
    resident_B: int
    phase: str

    _json_keys = (..., "tensors_B")

    @property
    def tensors_B(self) -> int:
        """Bytes that a device must hold: the model's tensors, without data set, process and allocator."""
        return (
            self.parameters_B
            + self.gradients_B
            + self.optimizer_B
            + self.activations_B
            + self.buffers_B
            + self.temporaries_B
        )


@dataclass(frozen=True)
class PlanMemory(JsonRecord):
    """The predicted memory of a plan's workers; workers that differ only in their batches share one entry."""

    workers: tuple[WorkerMemory, ...]

    _json_keys = ("resident_B", "tensors_B", ...)

    @property
    def resident_B(self) -> int:
        """The largest resident set of any worker: the prediction of a run's ``peak_memory_B``."""
        return max(w.resident_B for w in self.workers)

    @property
    def tensors_B(self) -> int:
        """The most bytes of tensors that any worker holds."""
        return max(w.tensors_B for w in self.workers)

    @property
    def largest(self) -> WorkerMemory:
        """The worker with the largest resident set."""
        return max(self.workers, key=lambda w: w.resident_B)
