"""What lmres knows about training frameworks: one file for each, behind one interface (``spi.framework``).

| file | framework |
| --- | --- |
| `interface.py` | where a user's own adapter finds the base class, whose defaults describe plain PyTorch |
| `ddp.py` | torch's ``DistributedDataParallel`` |
| `fsdp2.py` | torch's ``fully_shard``, also with replicas (HSDP) |
| `lightning.py` | Lightning; `lightning_table.py` continues the table of its ``CSVLogger`` |
| `accelerate.py` | Accelerate |
| `deepspeed.py` | DeepSpeed |
| `megatron.py` | Megatron Core |
| `torchtitan.py` | TorchTitan |
| `transformers.py` | Transformers |

``own.py`` attaches an adapter that a user has written (``adapter`` in the policy). To support another framework here,
add a file with a subclass, and its name to ``builtin.FRAMEWORKS``.
"""
