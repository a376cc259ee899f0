"""GPUs without a GPU: stand-ins for CUDA and NCCL, and the tests that run on them and on real devices."""
