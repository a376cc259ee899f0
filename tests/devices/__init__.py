"""GPUs without a GPU: fakes for CUDA and NCCL, and the tests that run on them and on real devices."""
