"""A translation does the same inside code that is compiled as one graph."""

import importlib.util
import sys

import pytest
import torch
from torch.nn import functional as F
from torch.nn.attention import SDPBackend

pytestmark = [
    pytest.mark.wide,
    pytest.mark.usefixtures("acceleration", "without_progress_thread"),
    pytest.mark.filterwarnings("ignore:.*deprecated"),
]


def attend(x, backends):
    with torch.nn.attention.sdpa_kernel(backends):
        return F.scaled_dot_product_attention(*[x[None, None]] * 3)


def use_autocast(x):
    with torch.autocast("cuda", torch.bfloat16):
        return x @ x + torch.is_autocast_enabled()


def use_old_autocast(x):
    with torch.cuda.amp.autocast(enabled=False):
        return x @ x + torch.is_autocast_enabled()


def use_stream(x):
    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        x = x + 1
    torch.cuda.current_stream().wait_stream(stream)
    x.record_stream(stream)
    return x


def use_event(x):
    (event := torch.cuda.Event()).record()
    event.wait()
    return x + 1


def use_accelerators_classes(x):
    with torch.Stream():
        torch.Event().record()
        return x + 1


def use_device(x):
    with torch.cuda.device(1):
        return x.to(x.get_device()) + torch.cuda.current_device()


def use_range(x):
    with torch.cuda.nvtx.range("name"):
        return x + 1


LIBRARY = importlib.util.module_from_spec(
    importlib.util.spec_from_file_location("library", "/site-packages/library.py")
)
SOURCE = "import torch\ndef has_gpu(): return torch.cuda.is_available()"
exec(compile(SOURCE, LIBRARY.__file__, "exec"), vars(LIBRARY))
CALLS = {
    "attention": lambda x: attend(x, [SDPBackend.FLASH_ATTENTION, SDPBackend.MATH]),
    "a GPU's attention": lambda x: attend(x, SDPBackend.CUDNN_ATTENTION),
    "autocast": use_autocast,
    "old autocast": use_old_autocast,
    "stream": use_stream,
    "event": use_event,
    "accelerator's classes": use_accelerators_classes,
    "device": use_device,
    "range": use_range,
    "moves": lambda x: x.cuda().to("cuda:0").to(x.device).to(torch.device(0)).cpu().cuda(non_blocking=True),
    "casts": lambda x: x.double().float().contiguous().clone().type_as(x).to(torch.int32).long().bool(),
    "pinned": lambda x: x.pin_memory() + torch.ones(2, pin_memory=True),
    "types": lambda x: x.type(torch.cuda.FloatTensor) + torch.cuda.FloatTensor([1, 2]),
    "factories": lambda x: (
        torch.full((2,), 3, device="cuda") + torch.tensor(2, device=0) + x.new_ones(2, device="cuda")
    ),
    "more factories": lambda x: torch.as_tensor(x, device="cuda") + torch.ones_like(x, device=torch.device("cuda")),
    "draws": lambda x: torch.rand(2, device="cuda").floor() + torch.randperm(1) + torch.bernoulli(x * 0),
    "draws in place": lambda x: x.clone().uniform_().floor() + x.clone().bernoulli_(1.0),
    "availability": lambda x: x + torch.cuda.is_available() + torch.accelerator.is_available(),
    "a library's question": lambda x: x + LIBRARY.has_gpu(),
    "counts": lambda x: x + torch.cuda.device_count() + torch.cuda.current_device(),
    "accelerator": lambda x: x + len(torch.accelerator.current_accelerator().type),
    "capability": lambda x: x + torch.cuda.get_device_capability()[0] + torch.cuda.is_bf16_supported(),
    "properties": lambda x: x + torch.cuda.get_device_properties(0).major + len(torch.cuda.get_device_name()),
    "version": lambda x: x + len(torch.version.cuda) + torch.backends.cuda.is_built(),
    "idle calls": lambda x: (torch.cuda.synchronize(), torch.cuda.empty_cache(), torch.cuda.nvtx.mark("a"), x + 1)[-1],
    "module": lambda x: x + torch.get_device_module().device_count() + torch.get_device_module("cuda").is_available(),
    "default": lambda x: x.to(torch.get_default_device()) + 1,
    "memory": lambda x: x + (torch.cuda.max_memory_allocated() > 0),
    "histogram": lambda x: torch.histc(x.long(), 4, 0, 3),
    "product": lambda x: torch.mm(x.bfloat16(), x.bfloat16(), out_dtype=torch.float32),
    "DataParallel": lambda x: torch.nn.parallel.data_parallel(torch.relu, x),
}


@pytest.mark.parametrize("name", CALLS)
def test_a_compiled_call_equals_the_plain_one(name, monkeypatch):
    monkeypatch.setitem(sys.modules, "library", LIBRARY)
    torch.compiler.reset()
    x = torch.arange(4.0, device="cuda").view(2, 2)
    actual = torch.compile(CALLS[name], backend="aot_eager", fullgraph=True)(x)
    torch.testing.assert_close(actual, CALLS[name](x))


def test_a_frame_that_the_compiler_skips_gets_the_plain_translation():
    def compute(x):
        for _ in range(1):
            torch.compiler.disable(lambda: None)()
        return x.cpu(), x.cuda(), torch.ones(2, device=x.device), torch.cuda.is_available()

    torch.compiler.reset()
    host, same, new, is_available = torch.compile(compute, backend="eager")(x := torch.ones(2).cuda())
    assert (host.cpu() is host, host is x, same is x, new.cuda() is new, is_available) == (
        True,
        False,
        True,
        True,
        True,
    )


def test_half_precision_that_the_code_generator_makes_leaves_autocast_float32():
    eval(
        compile("torch.ones(1).half()", "patterns.py", "eval"), {"torch": torch, "__name__": "torch._inductor.patterns"}
    )
    with torch.autocast("cuda"):
        assert (torch.ones(1, 1) @ torch.ones(1, 1)).dtype is torch.float32


def test_half_precision_has_gradients_in_code_that_is_compiled_under_autocast():
    x = torch.ones(3, device="cuda", dtype=torch.bfloat16, requires_grad=True)
    with torch.autocast("cuda", torch.bfloat16):
        y = torch.compile(lambda x: x[torch.tensor([0, 0, 2])].sum(), backend="aot_eager", fullgraph=True)(x)
    y.backward()
    assert (y.dtype, x.grad.tolist()) == (torch.float32, [2, 0, 1])
