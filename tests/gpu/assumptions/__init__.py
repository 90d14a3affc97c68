"""The behavior of CUDA, NCCL and torch that worker code relies on, and that only real hardware can confirm."""
