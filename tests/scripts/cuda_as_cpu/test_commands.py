"""``--cuda-as-cpu`` on real commands, and what a script is told that needs a GPU."""

import json
import re
import shlex
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from manyhands._internal import cuda_requests
from manyhands.launch.script.hook import process as hook
from manyhands.scripts.cuda_as_cpu.translations import TABLE

ROOT = Path(__file__).parents[3]
pytestmark = pytest.mark.timeout(300)


def run(folder, *words, script=None):
    if script is not None:
        (folder / "train.py").write_text(script)
        words = *words, "train.py"
    command = [sys.executable, "-m", "manyhands", *words]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=280)


def test_the_hook_has_the_same_names():
    assert (hook._CUDA_VARIABLE, hook._CUDA_TRANSLATOR) == (
        cuda_requests.VARIABLE,
        cuda_requests.TRANSLATOR,
    )
    packages = {re.split("[.:]", owner)[0] for row in TABLE for owner in row.owners.split()}
    assert packages - sys.stdlib_module_names == {"torch", *hook._CUDA_LIBRARIES}


@pytest.mark.e2e("written_for_gpu.py")
@pytest.mark.parametrize("number", range(2))
def test_the_commands_of_the_guide_train_and_save_a_model(tmp_path, number):
    guide = (ROOT / "docs" / "accelerate.md").read_text(encoding="utf-8")
    words = shlex.split(re.findall(r"^manyhands (.*examples/.*)", guide, re.MULTILINE)[number], comments=True)
    done = run(tmp_path, *(str(ROOT / x) if x.startswith("examples/") else x for x in words))
    assert done.returncode == 0, done.stderr
    losses = list(map(float, re.findall(r"loss (\S+)", done.stdout)))
    assert losses[-1] < losses[0] / 2
    assert "Translated from CUDA: devices" in done.stderr
    assert all(x.isfinite().all() for x in torch.load(tmp_path / "best.pt").values())


@pytest.mark.slow
@pytest.mark.extra
def test_the_compiler_takes_over_a_translated_script_that_is_not_replayed(tmp_path):
    script = ROOT / "examples" / "written_for_gpu.py"
    done = run(tmp_path, "accelerate", "--cuda-as-cpu", "--disable", "widening", script, "--bfloat16")
    assert done.returncode == 0, done.stderr
    first, *_, last = map(float, re.findall(r"loss (\S+)", done.stdout))
    assert last < first / 2


SYNCHRONIZED = """
import copy, os, torch, torch.distributed as dist
from torch import nn
rank = int(os.environ["LOCAL_RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl", device_id=torch.device("cuda", rank))
assert (torch.cuda.current_device(), torch.cuda.device_count()) == (rank, 2)
torch.manual_seed(0)
whole = nn.Sequential(nn.Conv1d(3, 4, 3), nn.BatchNorm1d(4), nn.Tanh(), nn.Conv1d(4, 4, 3)).cuda()
part = nn.parallel.DistributedDataParallel(nn.SyncBatchNorm.convert_sync_batchnorm(copy.deepcopy(whole)), [rank], rank)
for x in torch.randn(6, 8, 3, 9).cuda():
    (expected := whole(x).square().mean()).backward()
    (loss := part(x.chunk(2)[rank]).square().mean()).backward()
    dist.all_reduce(loss := loss.detach(), dist.ReduceOp.AVG)
    torch.testing.assert_close(loss, expected)
torch.testing.assert_close(*([p.grad for p in m.parameters()] + list(m.buffers()) for m in (part, whole)))
dist.barrier(device_ids=[rank])
dist.destroy_process_group()
"""


@pytest.mark.wide
@pytest.mark.skipif(sys.platform == "win32", reason="scripts for torchrun need another system")
def test_two_ranks_with_nccl_and_shared_statistics_equal_one_process(tmp_path):
    done = run(tmp_path, "run", "--workers", "2", "--cuda-as-cpu", script=SYNCHRONIZED)
    assert done.returncode == 0, done.stderr
    assert "SyncBatchNorm" in done.stderr


COLLECTIVES = """
import copy, os, torch, torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
rank = int(os.environ["LOCAL_RANK"])
dist.init_process_group("nccl", device_id=torch.device(rank))
def own(*shape):
    return torch.full(shape, rank + 1.0, device="cuda")
dist.all_gather_into_tensor(stack := own(2, 1, 2), own(1, 2))
dist.all_gather(ragged := [own(1), own(2)], own(rank + 1), async_op=True).wait()
dist.all_to_all(exchanged := [own(1), own(2)], [own(rank + 1)] * 2)
assert [x.tolist() for x in (stack, *ragged, *exchanged)] == [[[[1, 1]], [[2, 2]]], [1], [2, 2], [1], [2, 2]]
for scatter, given in (dist.reduce_scatter_tensor, own(2, 2)), (dist.reduce_scatter, [own(2), own(2)]):
    scatter(mean := own(2), given, dist.ReduceOp.AVG, async_op=True).get_future().wait()
    assert mean.tolist() == [1.5, 1.5]
model = nn.parallel.DistributedDataParallel(nn.Linear(1, 1).cuda(), [rank])
model.register_comm_hook(None, bf16_compress_hook)
model(own(1, 1)).backward()
assert model.module.weight.grad == 1.5

def wrap(model):
    options = {"cpu_offload": fsdp.CPUOffload(True), "auto_wrap_policy": fsdp.wrap.ModuleWrapPolicy({nn.Linear})}
    return fsdp.FullyShardedDataParallel(model, device_id=rank, sync_module_states=True, **options)
def shard(model):
    for module in model[0], model:
        fsdp.fully_shard(module, mesh=dist.DeviceMesh("cuda", [0, 1]), offload_policy=fsdp.CPUOffloadPolicy())
    return model
for prepare in fsdp.FullyShardedDataParallel, wrap, shard:
    torch.manual_seed(0)
    part = prepare(copy.deepcopy(whole := nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3)).cuda()))
    optimizers = [torch.optim.SGD(x.parameters(), 0.1) for x in (whole, part)]
    for x in torch.randn(6, 8, 4, device="cuda"):
        for model, optimizer, batch in zip((whole, part), optimizers, (x, x.chunk(2)[rank])):
            model(batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    state = get_model_state_dict(part, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
    rank or torch.testing.assert_close(state, whole.state_dict())
layer = fsdp.fully_shard(nn.Linear(4, 4, device="meta")).to_empty(device="cuda")
layer.reset_parameters()
assert layer.weight.full_tensor().unique().numel() == 16
dist.destroy_process_group()
"""


@pytest.mark.wide
@pytest.mark.skipif(sys.platform == "win32", reason="scripts for torchrun need another system")
def test_collectives_take_what_nccl_takes_and_sharded_models_equal_one_process(tmp_path):
    done = run(tmp_path, "run", "--workers", "2", "--cuda-as-cpu", script=COLLECTIVES)
    assert done.returncode == 0, done.stderr


ACCELERATED = """
import accelerate, copy, torch
accelerator = accelerate.Accelerator()
torch.manual_seed(0)
whole, data = torch.nn.Linear(4, 3), torch.randn(32, 4)
part = copy.deepcopy(whole)
part, optimizer, loader = accelerator.prepare(
    part, torch.optim.SGD(part.parameters(), 0.1), torch.utils.data.DataLoader(data, 4)
)
for x, y in zip(loader, data.split(8), strict=True):
    whole(y).square().mean().backward()
    torch.optim.SGD(whole.parameters(), 0.1).step()
    whole.zero_grad()
    accelerator.backward(part(x).square().mean())
    optimizer.step()
    optimizer.zero_grad()
state = accelerator.get_state_dict(part)
if accelerator.is_main_process:
    torch.testing.assert_close(dict(state), dict(whole.state_dict()))
    print(type(part).__name__)
accelerator.end_training()
"""
LAUNCHES = {
    "DistributedDataParallel": "--multi_gpu",
    "FSDPLinear": "--use_fsdp --fsdp_version 2 --fsdp_reshard_after_forward true",
}


@pytest.mark.parametrize(
    "wrapper",
    [pytest.param(x, marks=pytest.mark.slow if n else pytest.mark.e2e("accelerate")) for n, x in enumerate(LAUNCHES)],
)
def test_the_ranks_of_accelerates_launcher_train_one_model(tmp_path, wrapper):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    launch = f"launch --num_processes 2 --main_process_ip 127.0.0.1 --main_process_port {port} {LAUNCHES[wrapper]}"
    command = Path(sys.executable).with_name("accelerate")
    done = run(tmp_path, "accelerate", "--cuda-as-cpu", command, *launch.split(), script=ACCELERATED)
    assert (done.returncode, done.stdout.split()) == (0, [wrapper]), done.stderr


@pytest.mark.slow
def test_accelerates_launcher_starts_as_many_processes_as_it_is_told(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    launch = f"--num_processes 2 --main_process_ip 127.0.0.1 --main_process_port {port}".split()
    command = Path(sys.executable).with_name("accelerate")
    done = run(tmp_path, "accelerate", "--cuda-as-cpu", command, "launch", *launch, script=ACCELERATED)
    assert (done.returncode, done.stdout.split()) == (0, ["DistributedDataParallel"]), done.stderr
    done = run(tmp_path, "accelerate", "--cuda-as-cpu", "-m", "accelerate.commands.launch", *launch, script=ACCELERATED)
    assert (done.returncode != 0, "Add --multi_gpu" in done.stderr) == (True, True), done.stderr


FABRIC = """
import copy, lightning, torch
fabric = lightning.Fabric(accelerator="cuda", devices=2, strategy="fsdp")
fabric.launch()
torch.manual_seed(0)
part = fabric.setup(copy.deepcopy(whole := torch.nn.Linear(4, 3)))
optimizers = torch.optim.SGD(whole.parameters(), 0.1), fabric.setup_optimizers(torch.optim.SGD(part.parameters(), 0.1))
for x in torch.randn(4, 8, 4, device=fabric.device):
    whole(x).square().mean().backward()
    fabric.backward(part(x.chunk(2)[fabric.global_rank]).square().mean())
    for optimizer in optimizers:
        optimizer.step()
        optimizer.zero_grad()
torch.testing.assert_close(part(x), whole(x))
fabric.save("checkpoint", {"model": part})
"""


@pytest.mark.slow
def test_lightning_shards_a_model(tmp_path):
    done = run(tmp_path, "run", "--workers", "2", "--cuda-as-cpu", script=FABRIC)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_ranks_that_accelerate_has_not_joined_stop(tmp_path):
    done = run(
        tmp_path, "accelerate", "--cuda-as-cpu", script=f"import os; os.environ['WORLD_SIZE'] = '2'{ACCELERATED}"
    )
    assert done.returncode
    assert "each would train a model of its own" in done.stderr


TRAINERS = {
    "lightning": """
import lightning, torch
class Model(lightning.LightningModule):
    def training_step(self, x):
        self.seen.to(x.device).to(self.device).add_(1)
        return self.layer(x.cuda().bfloat16()).sum()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())
model = Model()
model.layer, model.seen = torch.nn.Linear(2, 2), torch.nn.Buffer(torch.zeros(()))
lightning.Trainer(accelerator="gpu", devices=[1], precision="16-mixed", max_epochs=1).fit(model, torch.ones(8, 4, 2))
assert model.seen == 8
""",
    "transformers": """
import transformers as t
t.GPT2LMHeadModel(t.GPT2Config(vocab_size=9, n_embd=8, n_layer=1, n_head=1)).save_pretrained("model")
model = t.AutoModelForCausalLM.from_pretrained("model", device_map="cuda")
arguments = t.TrainingArguments("out", max_steps=8, fp16=True, tf32=True, report_to="none")
assert arguments.n_gpu == 1
t.Trainer(model, arguments, train_dataset=[dict.fromkeys(["input_ids", "labels"], [1, 2, 3])] * 64).train()
""",
    "accelerate": """
import accelerate, torch
accelerator, model = accelerate.Accelerator(mixed_precision="fp16"), torch.nn.Linear(2, 2).cuda()
model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 1))
torch.nn.init.zeros_(model.bias)
for x in torch.ones(8, 4, 2).cuda():
    accelerator.backward(model(x.half()).mean() / 4)
    optimizer.step()
    optimizer.zero_grad()
assert model.bias.tolist() == [-1, -1]
assert model.weight.to(accelerator.device) is model.weight
""",
}


@pytest.mark.e2e("lightning", "transformers", "accelerate")
@pytest.mark.parametrize("name", TRAINERS)
def test_a_trainer_that_is_asked_for_a_gpu_trains(tmp_path, name):
    done = run(tmp_path, "accelerate", "--cuda-as-cpu", "--report", "report.json", script=TRAINERS[name])
    assert done.returncode == 0, done.stderr
    # With a scaler, Accelerate keeps the optimizer's own method from before the engine has found it.
    assert json.loads((tmp_path / "report.json").read_text())["native_updates"] == (0 if name == "accelerate" else 7)


@pytest.mark.wide
@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
@pytest.mark.parametrize("words", [["accelerate"], ["run", "--workers", "1"]])
def test_a_script_that_fails_for_want_of_a_gpu_is_told_of_the_flag(tmp_path, words):
    script = "import torch\n" + "import manyhands as mh; mh.join()\n" * ("run" in words) + "torch.ones(1).cuda()"
    done = run(tmp_path, *words, script=script)
    assert done.returncode == 1
    assert done.stderr.count("put --cuda-as-cpu before its name") == 1


@pytest.mark.parametrize(
    ("module", "error", "need"),
    [
        ("triton.runtime.driver", RuntimeError("0 active drivers"), "a Triton kernel"),
        ("torch.utils.cpp_extension", OSError("CUDA_HOME environment variable is not set"), "a CUDA extension"),
        ("library", ImportError("No module named 'pointnet2_cuda'"), "a CUDA extension"),
        ("torch.cuda.graphs", RuntimeError("Tried to instantiate dummy base class CUDAGraph"), "a part of CUDA"),
        ("torch.distributed", RuntimeError("nccl2 requires at least one CUDA device"), "a part of CUDA"),
        ("library", FileNotFoundError("No such file or directory: 'nvidia-smi'"), "a part of CUDA"),
        ("library", RuntimeError("\"rrelu_cpu\" not implemented for 'Half'"), "a kernel that PyTorch lacks on the CPU"),
        ("library", KeyError("SDPBackend.FLASH_ATTENTION"), ""),
        ("library", ValueError("another mistake"), ""),
    ],
)
def test_what_cannot_be_translated_gets_one_note_with_the_line_of_the_script(monkeypatch, module, error, need):
    monkeypatch.setenv(cuda_requests.VARIABLE, "1")
    with pytest.raises(type(error)) as caught:
        exec(compile("raise error", "/site-packages/library.py", "exec"), {"__name__": module, "error": error})
    for _ in range(2):
        cuda_requests.note_cuda_error(error)
    notes = [note.partition(", which")[0] for note in getattr(error, "__notes__", ())]
    assert notes == [f"manyhands: {__file__}:{caught.tb.tb_lineno} needs {need}"] * bool(need)
