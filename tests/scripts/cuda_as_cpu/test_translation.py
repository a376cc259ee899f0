"""What a script asks of CUDA does on the CPU what it would do on a GPU."""

import contextlib
import copy
import io
import pickle
import subprocess
import sys
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.attention import SDPBackend
from torch.utils.checkpoint import checkpoint

import manyhands as mh
from manyhands._internal.torch_compat.modes import function_mode_count
from manyhands._internal.torch_patches import list_patched
from manyhands.scripts.cuda_as_cpu import runtime
from tests.engine.tape.programs import needs_library

pytestmark = [pytest.mark.usefixtures("acceleration"), pytest.mark.filterwarnings("ignore:.*deprecated")]

TO_GPU = {
    "cuda()": lambda x: x.cuda(),
    "a number": lambda x: x.cuda(1, non_blocking=True),
    "a name": lambda x: x.to("cuda:3", torch.float32, True),
    "a keyword": lambda x: x.to(device=torch.device("cuda"), dtype=torch.float32),
    "a rank": lambda x: x.to(np.int64(0)),
    "another's device": lambda x: x.to(torch.ones(1).cuda().device),
    "another's index": lambda x: x.to(torch.ones(1).cuda().get_device()),
    "another tensor": lambda x: x.to(torch.ones(1).cuda()),
    "another's type": lambda x: x.type_as(torch.ones(1).cuda()),
    "a type": lambda x: x.type(torch.cuda.FloatTensor),
    "a type's name": lambda x: x.type("torch.cuda.FloatTensor"),
    "as_tensor": lambda x: torch.as_tensor(x, device="cuda"),
}
TO_HOST = {
    "cpu()": lambda x: x.cpu(),
    "a name": lambda x: x.to("cpu"),
    "a device": lambda x: x.to(torch.device("cpu")),
    "a type": lambda x: x.type(torch.FloatTensor),
    "another's device": lambda x: x.to(x.cpu().device),
    "another's type": lambda x: x.type_as(torch.ones(1)),
}


@pytest.mark.parametrize("name", TO_GPU)
@pytest.mark.parametrize(
    "make", [lambda: torch.ones(3), lambda: torch.zeros(3).cos(), lambda: torch.ones(3).cuda().cpu()]
)
def test_a_move_to_the_gpu_copies_only_the_first_time(name, make):
    moved = TO_GPU[name](x := make()).add_(1)
    assert (x.tolist(), moved.tolist()) == ([1] * 3, [2] * 3)
    assert TO_GPU[name](moved) is moved


@pytest.mark.parametrize("move", [lambda x: torch.cuda.FloatTensor(x), lambda x: torch.as_tensor(x, device=0)])
def test_an_array_is_copied_to_the_gpu(move):
    assert isinstance(move(array := np.ones(3, np.float32)).zero_(), torch.cuda.FloatTensor)
    assert array.all()


def train(model, steps=6):
    optimizer = torch.optim.AdamW(model.parameters(), 0.1, fused=True, capturable=True)
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.ones(2, 3).cuda()).sum().backward()
        optimizer.step()


@pytest.mark.parametrize("name", [*TO_HOST, "the whole model"])
@pytest.mark.parametrize("prepare", [lambda model: model, copy.deepcopy])
def test_a_best_model_on_the_host_stays_as_it_was(name, prepare):
    train(model := prepare(nn.Linear(3, 2).cuda()))
    expected = model.weight.tolist()
    best = {k: TO_HOST[name](x) for k, x in model.state_dict().items()} if name in TO_HOST else model.cpu().state_dict()
    train(model.to("cuda"))
    assert best["weight"].tolist() == expected != model.weight.tolist()


def test_a_leaf_stays_one_only_if_it_is_on_the_gpu():
    assert torch.ones(2, device="cuda", requires_grad=True).cuda().is_leaf
    assert torch.ones(2).cuda().sin().requires_grad_().cuda().is_leaf
    assert not nn.Parameter(torch.ones(2)).cuda().is_leaf


@pytest.mark.parametrize("name", TO_HOST)
def test_a_tensor_that_never_left_the_host_is_not_copied_there(name):
    assert TO_HOST[name](x := nn.Parameter(torch.ones(2))) is x


@pytest.mark.parametrize("make", [copy.deepcopy, lambda x: torch.zeros_like(x), lambda x: x.detach().clone()])
@torch.no_grad()
def test_a_copy_of_weights_is_on_their_device(make):
    for x in (layer := nn.BatchNorm1d(2).cuda()).weight, layer.running_mean:
        assert (average := make(x)).to(x.device) is average


@pytest.mark.parametrize("make", [lambda x: x, lambda x: torch.zeros_like(x), lambda x: x.data.clone()])
@pytest.mark.parametrize("steps", [1, 6])
def test_a_gradient_lies_where_its_weights_do(make, steps):
    train(model := nn.Linear(3, 2).cuda(), steps)
    assert (state := make(model.weight.grad)).to(model.weight.device) is state.cuda() is state
    assert state.cpu() is not state


@pytest.mark.parametrize("is_edited", [False, True])
def test_repeated_edits_of_the_copy_of_a_computed_tensor_get_one_warning(is_edited, caplog):
    state = torch.ones(3).cuda() * 2
    for _ in range(3):
        state.cuda().add_(1) if is_edited else state.cuda().add(1)
    assert [__file__.rpartition("/")[2] in x for x in caplog.messages if "edits a copy" in x] == [True] * is_edited


def load_to(location):
    torch.save(torch.ones(2), file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), map_location=location)


def make_by_default(make, *, is_context):
    with torch.device("cuda") if is_context else contextlib.ExitStack() as undo:
        if not is_context:
            undo.callback(torch.set_default_device, None)
            torch.set_default_device("cuda")
        return make()


def make_buffer():
    (module := nn.Module()).register_buffer("frequencies", 1 / torch.arange(1, 3))
    return module.frequencies


def make_on_host():
    with torch.device("cpu"):
        return torch.ones(2)


ON_GPU = {
    "weights in a context": lambda: make_by_default(lambda: nn.Linear(2, 2).weight, is_context=True),
    "weights by default": lambda: make_by_default(lambda: nn.Linear(2, 2).weight.data, is_context=False),
    "a computed buffer": lambda: make_by_default(make_buffer, is_context=True),
    "an array by default": lambda: make_by_default(lambda: torch.as_tensor(np.ones(2)), is_context=False),
    "the default device": lambda: torch.ones(2, device=make_by_default(torch.get_default_device, is_context=False)),
    "computed weights": lambda: nn.Parameter(torch.ones(2, device="cuda") * 2),
    "double": lambda: nn.Linear(2, 2).cuda().double().weight.data,
    "half": lambda: nn.Linear(2, 2).cuda().half().float().to(torch.bfloat16).weight.data,
    "another layout": lambda: nn.Conv2d(2, 2, 2).cuda().to(memory_format=torch.channels_last).weight.data,
    "to_empty": lambda: nn.Linear(2, 2, device="meta").to_empty(device="cuda").weight.data,
    "loaded": lambda: load_to("cuda"),
    "loaded to a tensor's device": lambda: load_to(torch.ones(1).cuda().device),
    "a device from a number": lambda: torch.ones(2, device=torch.device(0)),
    "a device from a device": lambda: torch.ones(2, device=torch.device(torch.ones(1).cuda().device)),
}


@pytest.mark.parametrize("name", ON_GPU)
@torch.no_grad()
def test_what_is_made_on_the_gpu_is_copied_only_to_the_host(name):
    x = ON_GPU[name]()
    assert x.cuda() is x.to(x.device) is x
    assert x.cpu().data_ptr() != x.data_ptr() != torch.as_tensor(x, device="cpu").data_ptr()


def test_an_inner_default_device_overrules_the_gpu():
    for is_context in True, False:
        x = make_by_default(make_on_host, is_context=is_context)
        assert x.cuda() is not x.cpu() is x


@pytest.mark.parametrize("make", [lambda x: x, lambda x: x + 0])
def test_a_move_to_the_host_by_a_library_copies(make):
    move = compile("x.to(torch.device('cpu')), x.to(x.device)", "/site-packages/library.py", "eval")
    moved, same = eval(move, {"torch": torch, "__name__": "library", "x": (x := make(torch.ones(2).cuda()))})
    assert same is x
    assert moved.cpu() is not moved  # the library may compute there
    assert (x.add_(1).tolist(), moved.tolist()) == ([2, 2], [1, 1])


def test_a_device_stays_torchs_own_class():
    device = torch.device(1)
    assert (type(device), str(device), torch.device.__module__) == (torch.device, "cuda:1", "torch")
    assert pickle.loads(pickle.dumps(device)) == device


def test_a_nested_tensor_takes_the_gpu():
    nested = torch.nested.nested_tensor([[1.0], [2.0, 3.0]], layout=torch.jagged, device="cuda")
    assert nested.values().tolist() == [1, 2, 3]


def test_lazy_modules_move():
    assert nn.LazyLinear(2).cuda().to(torch.float64).cpu()(torch.ones(3).double()).shape == (2,)


def test_data_parallel_has_one_device_and_moves_its_inputs_there():
    model, x = nn.DataParallel(nn.ReLU(inplace=True), [0, 1]), torch.full((1,), -1.0)
    assert (model(x).item(), x.item(), model.device_ids) == (0, -1, [0])


def test_factories_take_the_gpu_in_each_way():
    made = [torch.ones(2, device=0), torch.ones(2, pin_memory=True), torch.ones(2).new_ones(2, device="cuda")]
    with torch.device("cuda"), torch.cuda.device(0):
        made.append(torch.ones(2))
    with torch.device("meta"):
        assert torch.ones(2).is_meta
    torch.set_default_tensor_type("torch.cuda.FloatTensor")
    torch.set_default_device("cuda")
    made += torch.ones(2), nn.LayerNorm(2, device="cuda").weight
    torch.set_default_device(None)
    assert [x.tolist() for x in made] == [[1, 1]] * 6


def test_only_the_script_is_told_of_a_gpu(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,5")
    question = compile("torch.cuda.is_available(), torch.cuda.device_count()", "/site-packages/library.py", "eval")
    assert eval(question, {"torch": torch, "__name__": "library"}) == (False, 0)
    assert (torch.cuda.is_available(), torch.cuda.device_count()) == (True, 2)


def test_a_function_that_the_script_hands_to_a_library_answers_as_to_the_script(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,5")
    functions = [torch.cuda.is_available, torch.cuda.device_count, torch.accelerator.device_count]
    code = compile("[f() for f in pickle.loads(pickle.dumps(functions))]", "/site-packages/library.py", "eval")
    assert eval(code, {"functions": functions, "pickle": pickle, "__name__": "library"}) == [True, 2, 2]


@pytest.mark.skipif(not torch.backends.cuda.is_built(), reason="only a torch for CUDA lists the properties")
def test_a_device_has_all_properties_and_an_identity_of_its_own():
    first, second = map(torch.cuda.get_device_properties, (0, "cuda:1"))
    assert {name for name in dir(torch._C._CudaDeviceProperties) if name[0] != "_"} <= vars(first).keys()
    assert first.uuid != second.uuid


def test_only_the_script_hears_facts_about_cuda():
    facts = "torch.version.cuda, torch.backends.cuda.is_built(), torch.backends.cudnn.version()"
    truth = eval(compile(facts, "/site-packages/library.py", "eval"), {"torch": torch, "__name__": "library"})
    assert truth[0] == vars(torch.version)["cuda"]
    assert eval(facts) == ("12.8", True, 91002)
    assert torch.cuda.nccl.version() >= (2, 10)


@pytest.mark.parametrize(("file", "is_told"), [("fast/__init__.py", False), ("fast/mine.py", True)])
def test_a_library_is_known_by_the_record_of_its_installer(tmp_path, file, is_told):
    (tmp_path / "fast-1.dist-info").mkdir()
    (tmp_path / "fast-1.dist-info" / "RECORD").write_text("fast/__init__.py,sha256=0,1\n")
    scope = {"torch": torch, "__name__": "fast.mine" if is_told else "fast"}
    assert eval(compile("torch.cuda.is_available()", tmp_path / file, "eval"), scope) is is_told


@pytest.mark.parametrize("has_shell", [False, True])
def test_a_script_can_log_nvidia_smi(monkeypatch, tmp_path, has_shell):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert subprocess.check_output("nvidia-smi", shell=has_shell, text=True).startswith("There is no GPU.")
    with pytest.raises(FileNotFoundError):
        subprocess.run(["nvidia-smi", "--query-gpu=memory.used"])


def test_a_real_gpu_is_reported_once_as_unused(acceleration, capsys, monkeypatch):
    acceleration.close()
    assert "GPU" not in capsys.readouterr().err or torch.cuda.is_available()
    monkeypatch.setattr(runtime, "has_gpu", lambda: True)
    with mh.accelerate(cuda_as_cpu=True), runtime.report_unused_gpu():  # the second as in a child
        assert torch.ones(1).cuda().is_cpu
    monkeypatch.setenv("RANK", "1")
    mh.accelerate(cuda_as_cpu=True).close()
    assert capsys.readouterr().err.count("has a GPU, which --cuda-as-cpu leaves unused") == 1


def test_contexts_choose_the_current_device_and_stream():
    with torch.cuda.device(1), torch.cuda.device(-1), torch.cuda.stream(stream := torch.cuda.Stream()):
        with torch.accelerator.device_index(2), torch.Stream() as inner:
            assert (torch.cuda.current_device(), torch.accelerator.current_stream()) == (2, inner)
            assert isinstance(inner, torch.Stream)
        assert (torch.cuda.current_device(), torch.cuda.current_stream()) == (1, stream)
    assert (torch.cuda.current_device(), torch.cuda.current_stream()) == (0, torch.cuda.default_stream())


@pytest.mark.parametrize("module", [torch.cuda, torch])
def test_streams_events_and_memory_answer_for_the_process(module):
    start, stream = module.Event(enable_timing=True), module.Stream()
    with mock.patch("time.perf_counter", side_effect=[1.0, 1.5]), torch.cuda.stream(stream):
        start.record()
        end = stream.record_event()
    torch.cuda.current_stream().wait_stream(stream)
    torch.ones(1).record_stream(stream)
    torch.cuda.synchronize()
    assert start.elapsed_time(end) == 500
    assert 0 < torch.cuda.max_memory_allocated() < torch.cuda.get_device_properties(0).total_memory


def test_a_seed_of_the_gpu_leaves_the_draws_of_the_host_alone():
    def draw(seed):
        torch.manual_seed(0)
        torch.cuda.manual_seed_all(seed)
        state, x = torch.cuda.get_rng_state(), torch.rand(1, device="cuda").item()
        torch.cuda.set_rng_state(state)
        assert torch.rand(1, device="cuda").item() == x
        return x, torch.rand(1).item()

    first = [torch.rand(1, generator=torch.Generator("cuda").manual_seed(seed)).item() for seed in range(3)]
    on_host = torch.rand(1, generator=torch.Generator().manual_seed(0)).item()
    assert [draw(seed) for seed in range(3)] == [(x, on_host) for x in first]
    assert len(set(draw(0))) == 2  # the same seed must not give both the same numbers
    assert isinstance(pickle.loads(pickle.dumps(torch.Generator(device="cuda"))), torch.Generator)


@pytest.mark.parametrize("seed", [0, 1])
@pytest.mark.parametrize("reseed", [torch.manual_seed, lambda seed: torch.cuda.manual_seed(seed)])
def test_both_generators_resume(seed, reseed):
    def draw():
        return torch.rand(1).item(), torch.rand_like(torch.ones(1).cuda()).item()

    torch.manual_seed(0)
    torch.cuda.manual_seed(seed)
    host, gpu, expected = torch.get_rng_state(), torch.cuda.get_rng_state(), draw()
    reseed(9)
    torch.set_rng_state(host)
    torch.cuda.set_rng_state(gpu)
    assert draw() == expected
    assert expected[1] == torch.rand(1, generator=torch.Generator("cuda").manual_seed(seed)).item()


@pytest.mark.wide
@pytest.mark.parametrize("reenters", [True, False])
def test_a_checkpoint_repeats_its_draws_on_the_gpu(reenters):
    torch.cuda.manual_seed(12345)
    x = torch.ones(3, device="cuda", requires_grad=True)
    (y := checkpoint(lambda x: x * torch.randn(3, device=x.device), x, use_reentrant=reenters)).sum().backward()
    assert torch.equal(x.grad, y)


MIXED = {
    "mv": lambda x, half: x.mv(half[0]),
    "tensordot": torch.tensordot,
    "scatter_add": lambda x, half: x.scatter_add(0, x.long(), half),
    "index_put": lambda x, half: x.index_put((torch.arange(3),), half),
    "power": lambda _, half: 1e6**half,
    "antialias": lambda _, half: F.interpolate(half[None, None], 2, mode="bilinear", antialias=True),
    "LSTM": lambda x, _: (torch.manual_seed(0), nn.LSTM(3, 2)(x)[0])[1],
}


@pytest.mark.parametrize("name", MIXED)
def test_autocast_takes_what_that_of_cuda_takes(name):
    expected = MIXED[name](x := torch.ones(3, 3), x)
    with torch.autocast("cuda"):
        assert torch.equal(MIXED[name](x, x.half()), expected)


def test_autocast_answers_as_that_of_cuda():
    with torch.autocast("cuda", torch.bfloat16):
        with torch.autocast("cuda", enabled=False):
            assert not torch.is_autocast_enabled()
        with torch.autocast("cpu", enabled=False):
            assert (torch.is_autocast_enabled(), torch.get_autocast_dtype("cuda")) == (True, torch.bfloat16)
    assert (torch.is_autocast_enabled("cuda"), torch.get_autocast_dtype("cuda")) == (False, torch.float16)


def test_integers_have_a_histogram():
    counts = torch.histc(x := torch.tensor([0, 2, 2]).cuda(), bins=3, min=0, max=2)
    assert (counts.dtype, counts.tolist(), x.histc(3).tolist()) == (torch.int64, [1, 0, 2], [1, 0, 2])


WITHOUT_HALF = {
    "bilinear": lambda x: F.interpolate(x[None], 2, mode="bilinear", antialias=True),
    "bicubic": lambda x: F.interpolate(x[None], 2, mode="bicubic", antialias=True),
    "avg_pool3d": lambda x: F.avg_pool3d(x[None], 2),
    "multi_margin_loss": lambda x: F.multi_margin_loss(x[0], torch.arange(4)),
}


@pytest.mark.parametrize("name", WITHOUT_HALF)
def test_half_precision_is_rounded_float32_where_the_cpu_has_no_kernel(name):
    results = []
    for x in (half := torch.randn(4, 4, 4).bfloat16()).float(), half:
        (y := WITHOUT_HALF[name](x.requires_grad_())).sum().backward()
        results.append([y, x.grad])
    torch.testing.assert_close(results[1], [x.bfloat16() for x in results[0]], rtol=0, atol=0)


def test_a_product_of_half_precision_can_be_float32():
    x = torch.randn(3, 3).cuda().bfloat16()
    assert torch.equal(torch.mm(x, x, out_dtype=torch.float32), x.float() @ x.float())
    assert torch.equal(torch.addmm(x, x, x, torch.float32, beta=2), torch.addmm(*[x.float()] * 3, beta=2))


def test_autocast_is_float32_until_the_script_makes_half_precision():
    layer, x = nn.Linear(3, 3).cuda(), torch.full((3,), 6e4).cuda()
    with torch.cuda.amp.autocast():
        assert layer(x).dtype is torch.float32
        with torch.autocast("cuda", enabled=False):
            half = x.half()
            assert layer(x).dtype is torch.float32
        assert layer(half).dtype is torch.float16
        assert half.sum().item() == 18e4
        assert F.layer_norm(x, [3], half).dtype is torch.float32
    assert (layer(x).dtype, half.sum().dtype) == (torch.float32, torch.float16)


@pytest.mark.parametrize("is_zip", [True, False])
@pytest.mark.parametrize("location", [None, "cuda:1", {"cuda:0": "cuda:1"}, lambda storage, _: storage.cuda(0)])
def test_a_checkpoint_from_a_gpu_loads(location, is_zip):
    with mock.patch("torch.serialization.location_tag", return_value="cuda:0"):
        torch.save(torch.arange(3), file := io.BytesIO(), _use_new_zipfile_serialization=is_zip)
    assert b"cuda:0" in file.getvalue()
    assert torch.load(io.BytesIO(file.getvalue()), map_location=location, weights_only=is_zip).tolist() == [0, 1, 2]


def test_attention_runs_where_only_a_kernel_of_the_gpu_is_allowed():
    with nn.attention.sdpa_kernel(SDPBackend.EFFICIENT_ATTENTION):
        assert F.scaled_dot_product_attention(*torch.ones(3, 1, 1, 1, 2)).tolist() == [[[[1, 1]]]]


def add_ones(x):
    return x.to(x.device).type_as(x) + torch.ones(2, device=x.device)


@pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch has no TorchScript")
def test_torchscript_still_knows_the_factories():
    assert torch.jit.script(add_ones)(torch.ones(2)).tolist() == [2, 2]


@pytest.mark.wide
def test_the_compiler_traces_translated_calls(without_progress_thread):

    def compute(x):
        with torch.autocast("cuda", enabled=False):
            return add_ones(x.cuda()).to("cuda").cpu() + torch.ones(2, device="cuda")

    assert torch.compile(compute, backend="aot_eager")(torch.ones(2)).tolist() == [3, 3]


class Placed(nn.Linear):
    def forward(self, x, device):
        y = super().forward(x).to(device) + torch.arange(4).to(x.device)
        return y.type_as(x) * (y > 0).to(device, y.dtype) + torch.randn_like(y, device=device) + y.new_ones(4)


def train_on(device):
    torch.manual_seed(0)
    model, losses, batches = nn.DataParallel(Placed(3, 4)).to(device), [], torch.randn(8, 5, 3)
    # The port has one generator, which has to go on as the GPU's does.
    noise = torch.Generator().manual_seed(1).get_state()
    torch.cuda.set_rng_state(noise) if device == "cuda" else torch.set_rng_state(noise)
    optimizer, scaler = torch.optim.Adam(model.parameters(), fused=True), torch.amp.GradScaler(device)
    for x in batches:
        optimizer.zero_grad()
        with torch.autocast(device, enabled=device == "cuda"):
            loss = model(x.to(device), device).square().mean()
        losses.append(loss.detach().cpu())
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
    return losses


@needs_library
def test_a_translated_loop_is_replayed_whole_and_equals_its_port(acceleration):
    assert not function_mode_count()
    actual = train_on("cuda")
    acceleration.close()
    torch.testing.assert_close(actual, train_on("cpu"))
    report = acceleration.report()
    assert (report.native_steps, report.programs, report.divided_steps, report.native_updates) == (8, 1, {}, 7)
    assert {"devices", "seeds", "GradScaler", "DataParallel", "fused optimizers", "autocast (as float32)"} == {
        *report.translations
    }


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("is_reentrant", [True, False])
def test_a_checkpoint_under_autocast_repeats_its_forward_pass(dtype, is_reentrant):
    layer, x = nn.Linear(3, 3).cuda(), torch.ones(2, 3, dtype=dtype, requires_grad=True)
    with torch.autocast("cuda", torch.bfloat16):
        y = checkpoint(lambda x: layer(x.bfloat16().to(dtype)), x, use_reentrant=is_reentrant)
    y.sum().backward()
    assert layer.weight.grad.eq(2).all()


def test_closing_restores_torch(acceleration):
    acceleration.close()
    assert not {"torch.zeros", "Tensor.cuda", "Tensor.device", "torch.cuda.is_available"} & {*list_patched()}
    assert (x := torch.ones(1)).cpu() is x
    assert (type(torch.device), type(torch.version)) == (type, type(sys))


@pytest.mark.parametrize("name", ["empty_like", "bernoulli", "histc"])
@pytest.mark.parametrize("base", [object, torch.Tensor])
@pytest.mark.parametrize("is_earlier", [False, True], ids=["imported later", "imported earlier"])
def test_a_class_with_a_table_of_torchs_functions_finds_a_translated_one(name, base, is_earlier):
    function = getattr(torch, name)

    class Container(base):
        @classmethod
        def __torch_function__(cls, func, types, args=(), kwargs=None):
            return {function.__wrapped__ if is_earlier else function: "handled"}.get(func, NotImplemented)

    assert function(Container()) == "handled"
