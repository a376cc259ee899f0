"""Runs a script that was written for a GPU on the CPU, by translating what it asks of CUDA.

    translations what is patched, and by what
    callers      who has made a request, and the counts for the report
    names        the names of CUDA that have no translation
    devices      moves between devices, and the functions that take a device
    generators   the random numbers of the host and of the GPU
    runtime      streams, events, and the properties and memory of devices
    precision    autocast, and dtypes for which only CUDA has kernels
    attention    attention kernels and FlexAttention
    collectives  NCCL
    parallel     DataParallel and SyncBatchNorm
    libraries    the options of trainers that check for a GPU themselves

All are wrappers of Python functions. A function mode would see every call, and hide each from the native engine.
Tensors are ordinary ones on the CPU, so torch and libraries choose their CPU's kernels.
"""
