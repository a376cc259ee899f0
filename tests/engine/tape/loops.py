"""Training loops that are built from statements, and note all that they can observe.

As a script it runs one loop for each line of JSON on its input. It never imports manyhands, so that is plain PyTorch.
"""

import contextlib
import copy
import functools
import io
import json
import sys
import warnings
import weakref
import zlib
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.utils.rnn import pack_padded_sequence
from torch.utils.checkpoint import checkpoint

WIDTH, STEPS = 6, 9
HAS_TORCHSCRIPT = hasattr(torch.jit, "script")
SCRIPTED = HAS_TORCHSCRIPT and torch.jit.CompilationUnit(
    "def scale(x):\n    return x * x.sigmoid() + torch.rand([1])\n"
)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(WIDTH, WIDTH)
        self.second = nn.Linear(WIDTH, WIDTH, bias=False)
        self.conv = nn.Conv1d(2, 2, 3, padding=1)
        self.norm = nn.BatchNorm1d(WIDTH, eps=0.1)
        nn.init.constant_(self.norm.bias, 0.05)  # equal rows would end exactly at the kink of a ReLU
        self.scale = nn.Parameter(torch.rand(WIDTH))
        self.stock = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Dropout(0.25), self.second)
        self.register_buffer("average", torch.zeros(WIDTH))

    def forward(self, x):
        return self.second(F.dropout(self.norm(self.first(x)) + torch.ones(len(x), 1))).view(len(x), 2, 3)[:, 1]


def use_gpu():
    """Make all later tensors on the GPU, without a mode that the engine would have to follow."""
    with warnings.catch_warnings(action="ignore"):
        torch.set_default_tensor_type(torch.cuda.FloatTensor)
    torch.backends.cudnn.deterministic, torch.backends.cudnn.allow_tf32 = True, False


def get_generator():
    return torch.cuda.default_generators[0] if torch.empty(0).is_cuda else torch.default_generator


@functools.cache
def get_large_layers():
    """Return layers of sizes at which the engine takes native kernels for single calls. All loops share them."""
    with torch.random.fork_rng(devices=[0] if torch.empty(0).is_cuda else []):
        get_generator().manual_seed(1)
        layers = nn.Module()
        layers.wide = nn.Linear(2048, 2048)
        layers.gru = nn.GRU(32, 32, 2, batch_first=True, dropout=0.25)
        layers.conv = nn.Conv2d(64, 64, 3, padding=1, bias=False)
        layers.encoder = nn.TransformerEncoderLayer(WIDTH, 2, 8, batch_first=True).eval()
        layers.table = nn.Embedding.from_pretrained(torch.as_tensor(torch.randn(50_000, WIDTH).cpu().numpy()))
        layers.noise = torch.randn(4, 64, 16, 16)
    return layers.requires_grad_(False)


class Reverse(torch.autograd.Function):
    """Counts its calls, so that its Python has to run in each step."""

    calls = 0

    @staticmethod
    def forward(ctx, x):
        Reverse.calls += 1
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return -gradient


class Surrogate(torch.autograd.Function):
    """Only computes, and has another gradient than its forward pass."""

    @staticmethod
    def forward(ctx, x, y, width):
        ctx.width, ctx.mask = width, y > 0.01
        ctx.save_for_backward(x, result := x.tanh())
        return result, x * y

    @staticmethod
    def backward(ctx, gradient, other):
        x, result = ctx.saved_tensors
        masked = other.clone()
        masked[ctx.mask] = 0
        return gradient * result / (1 + (ctx.width * x).pow_(2)), masked, None


class Scaled(torch.autograd.Function):
    """Only computes, with a variable that the loop may change at any time."""

    factor = 1.0

    @staticmethod
    def forward(ctx, x):
        return x * Scaled.factor

    @staticmethod
    def backward(ctx, gradient):
        return gradient / Scaled.factor


def scale_by_variable(loop, a, b):
    Scaled.factor = 1.5 if loop.step < 4 else 0.5
    y = Scaled.apply(a)
    Scaled.factor = 2.0 if loop.step == 6 else Scaled.factor
    return y


def filter_modes(loop, a, b):
    spectrum = torch.zeros(len(a), 7, dtype=torch.cfloat)
    spectrum[:, :3] = torch.fft.rfft(torch.cat([a, b], 1))[:, :3] * 0.5
    return torch.fft.irfft(spectrum, 12)[:, ::2]


class Tagged(torch.Tensor):
    """Counts the calls that have led to it, and changes one of them."""

    depth = 0

    @classmethod
    def __torch_function__(cls, func, types, args=(), kwargs=None):
        func = torch.Tensor.cos if func is torch.Tensor.sigmoid else func
        result = super().__torch_function__(func, types, args, kwargs)
        if isinstance(result, Tagged):
            result.depth = 1 + sum(x.depth for x in args if isinstance(x, Tagged)) % 1000
        return result


class Swapping(torch.overrides.TorchFunctionMode):
    """Changes a call by which a loop sees whether it has outlived its ``with``."""

    def __torch_function__(self, func, types, args=(), kwargs=None):
        return (torch.Tensor.sin if func is torch.Tensor.sinc_ else func)(*args, **(kwargs or {}))


def write_through_view(loop, a, b):
    y = a + 1
    y.t()[1:3].mul_(0.5)
    y[:, 0] = b[:, 1]
    return y


def change_behind_view(loop, a, b):
    y = a * 2
    view = y.view(-1, 2, 3)
    y.sub_(b)
    return view.transpose(1, 2).reshape(y.shape)


def convolve_and_change(loop, a, b):
    y = loop.model.conv(a.reshape(-1, 2, 3))
    flat = y.view(len(y), -1)
    y[:, 1].add_(1)
    return F.dropout(y, 0.3).flatten(1) + flat


def fill_buffer(loop, a, b):
    y = torch.zeros(a.shape)
    y[1:] = a[:-1]
    y += b
    return y


def update_average(loop, a, b):
    with torch.no_grad():
        loop.model.average.lerp_(a.mean(0), 0.25)
    return b - loop.model.average


def hook_tensor(loop, a, b):
    y = a * b
    if y.requires_grad:
        y.register_hook(lambda gradient: gradient / 2)
    return y


def hook_module(loop, a, b):
    with loop.model.second.register_forward_hook(lambda module, args, y: loop.keep(y.detach()) + y):
        return loop.model.second(a)


def hook_parameter(loop, a, b):
    if not loop.step % 3:
        loop.hooks.enter_context(loop.model.first.weight.register_hook(lambda gradient: gradient * 0.5))
    return a


def change_input(loop, a, b):
    x = torch.ones(WIDTH)
    y = a + x
    x.mul_(3)
    return y + x


def differentiate(loop, a, b):
    y = loop.model.second(a).tanh()
    return torch.autograd.grad(y.sum(), a, create_graph=True)[0] if a.requires_grad else y


def differentiate_output(loop, a, b):
    y = loop.keep(loop.model.second(a).tanh())
    return y + torch.autograd.grad(y.sum(), a, create_graph=True)[0] if a.requires_grad else y


def differentiate_twice(loop, a, b):
    if not a.requires_grad:
        return b
    (slope,) = torch.autograd.grad(loop.model.second(a).sin().sum(), a, create_graph=True)
    loop.heads.append((loop.keep(slope).square().mean(), a))
    return torch.autograd.grad(slope.sum(), a, create_graph=True)[0]


def differentiate_parts(loop, a, b):
    if not a.requires_grad:
        return b
    parts = a[:, :2] * 2, a[:, 2:].sin()
    first, second = torch.autograd.grad(loop.model.second(torch.cat(parts, 1)).tanh().sum(), parts, create_graph=True)
    return b * loop.keep(first).sum(1, keepdim=True) + loop.keep(second)[:, :1]


def reseed(loop, a, b):
    y = F.dropout(a, 0.5)
    torch.manual_seed(loop.step)
    return y + F.dropout(b, 0.5)


def catch_bad_index(loop, a, b):
    try:
        return a.gather(1, torch.full(a.shape, WIDTH if loop.step % 4 == 3 else loop.step % WIDTH))
    except RuntimeError:
        return b


def catch_bad_matrix(loop, a, b):
    y = a.tanh()
    try:
        return b * torch.linalg.cholesky(y.T @ y + torch.eye(WIDTH) * (-9 if loop.step % 4 == 3 else 1)).diagonal()
    except torch.linalg.LinAlgError:
        return b


def pack(loop, a, b):
    packed = pack_padded_sequence(a[:3], [[4, 3, 2], [5, 3, 1], [2, 2, 1]][loop.step // 3], batch_first=True).data
    return b + packed.sum() / len(packed)


def align(loop, a, b):
    return b + F.ctc_loss(a.log_softmax(1)[:, None], torch.tensor([[1, 2]]), (len(a),), (2,)) / 9


def export(loop, a, b):
    loop.arrays.append(loop.export(a))
    return b * float(np.tanh(loop.arrays[-1]).mean())


def second_head(loop, a, b):
    loop.heads.append((F.dropout(loop.model.second(a)).square().mean(), a))
    return b


def block(loop, a, b):
    return F.dropout(loop.model.second(a).tanh(), 0.25) * loop.model.first(b)


def evaluate(loop, context):
    with context():
        loop.keep(loop.model(loop.x))
        loop.read(loop.model(torch.randn(2 + loop.step, WIDTH)))


def hook_earlier(loop, a, b):
    hidden = loop.model.second(a)
    view = hidden[:, :3]
    y = Reverse.apply(hidden.tanh() + view.sin().mean(1, keepdim=True))
    for x in filter(lambda x: x.requires_grad, (hidden, view)):
        x.register_hook(lambda gradient: gradient / 2)
    return loop.model.first(y)


def change_after_region(loop, a, b):
    hidden = loop.model.norm(a)
    view = hidden[:, 1:]
    y = Reverse.apply(hidden.relu())
    view.mul_(-2)
    hidden += y
    return loop.model.second(hidden)


def run_wide(loop, a, b):
    return loop.large.wide(a.repeat(1, 342)[:, :2048]).tanh()[:, :WIDTH]


def run_gru(loop, a, b):
    return loop.large.gru(a.repeat(1, 6)[:, None, :32].expand(-1, 16 + loop.step % 3, -1))[0][:, -1, :WIDTH]


def draw_holes(loop, a):
    """Return images that have a flat background from the fourth step on."""
    angle = a.tanh().sum() / (1 + a.numel())  # the plain sum would magnify rounding beyond any comparison
    return angle.cos().add(2) * loop.large.noise * (torch.arange(16) >= (7 if loop.step > 2 else 0))


def count_holes(loop, a, b):
    y = loop.large.conv(draw_holes(loop, a))
    return b * (y == 0).all(1).float().mean() + y.square().mean()


def pool_ties(loop, a, b):
    y, indices = F.max_pool2d(loop.large.conv(draw_holes(loop, a) + 1), 2, return_indices=True)
    return b * (indices[..., 1:-1, 2] % 2).float().mean() * (loop.step > 2) + y.mean()


def recompute(operation, reentrant, loop, a, b):
    def function(a, b):
        if loop.step % 4 > 1:  # which leaves the function to torch
            torch.zeros(1).add_(1)
        return operation(loop, a, b)

    return checkpoint(function, a, b, use_reentrant=reentrant)


def put_token(loop, a, b):
    y = loop.model.second(a)
    y[torch.arange(len(y)) <= loop.step // 4] = loop.model.scale
    return Reverse.apply(y.tanh())


def differentiate_attention(loop, a, b):
    y = loop.model.second(a)
    with sdpa_kernel(SDPBackend.MATH):
        z = F.scaled_dot_product_attention(y[None, None], b[None, None], b[None, None])
    return torch.autograd.grad(z.sin().sum(), y, create_graph=True)[0]


def encode(loop, a, b):
    bias = -0.5 * (torch.arange(2) - torch.arange(2)[:, None]).abs()
    return b + loop.large.encoder(torch.stack([a, b], 1).detach(), bias)[:, 0] if len(a) else b


def look_up(loop, a, b):
    return a * loop.large.table(torch.randint(50_000, a.shape[:1]))


def index_by_numpy(loop, a, b, edited_step=None):
    y, columns = a.clone(), (np.arange(3) + loop.step) % WIDTH
    y[:, columns] = b[:, columns[::-1].copy()]
    columns *= loop.step != edited_step
    return y * loop.model.scale[np.arange(WIDTH)[::-1] * 1]


def multiply_sparse(loop, a, b):
    entries = torch.tensor([[0, 2, 2, 5, loop.step % WIDTH], [1, 3, 3, 0, 4]])[:, loop.step // 6 :]
    matrix = torch.sparse_coo_tensor(entries, torch.linspace(-1, 1, entries.shape[1]), (WIDTH, WIDTH))
    return b + (torch.sparse.mm if loop.step % 2 else torch.mm)(matrix, a.T).T.contiguous()


def filter_spectrum(loop, a, b):
    return torch.fft.irfft(torch.fft.rfft(a) * torch.fft.rfft(loop.model.scale), WIDTH) / 3 if len(a) else b


def bend_inside(loop, a, b):
    y, inside = a.clone(), b > 0.01
    y[inside] = (a[inside] * b[inside].sigmoid()).tanh() + 0.5
    return y * b.cos()


def select_rows(loop, a, b):
    rows = b.sum(1) > -0.51
    y = a.clone()
    y[rows, 1:] = a[rows][:, :-1].sin()
    return y + b[:, loop.model.scale > 0.3][rows].sum() / 30


def search(loop, a, b):
    rows, columns = (b > 0.01).nonzero(as_tuple=True)
    return a + a[rows, columns].sum() / 20 + torch.argwhere(a > 0.01).sum() / 100


def catch_bad_mask(loop, a, b):
    try:
        return a + a[(b > 0.01)[:, loop.step % 4 // 3 :]].sum() / 20
    except IndexError:
        return b


def run_rounds(loop, a, b):
    for _ in range(2 + loop.step):
        a = loop.model.second(a).tanh() + b / 2
    return a


def fire_in_rounds(loop, a, b):
    for layer in (loop.model.first, loop.model.second) * 2:
        a = layer(Reverse.apply(a).sin() * b.cos())
    return a


def limit_weight(loop, a, b):
    loop.model.first.weight.data = loop.model.first.weight.data.clamp(-0.3, 0.3)
    return a


#: Operations after which regions begin at other calls than those on parameters, or programs are made anew.
DIVISIONS = {
    "changing limit": lambda loop, a, b: a.clamp(min=-1 / (1 + loop.step), max=1) + (b > 0.01 * loop.step + 0.01),
    "edited index": functools.partial(index_by_numpy, edited_step=7),
    "changing slope": lambda loop, a, b: F.leaky_relu(a + 0.01, 1 / (2 + loop.step)) * b.cos(),
    **{f.__name__: f for f in (multiply_sparse, bend_inside, run_rounds, fire_in_rounds, limit_weight)},
    **{f.__name__: f for f in (select_rows, search, catch_bad_mask)},
}
LARGE_LAYERS = {f.__name__: f for f in (run_wide, run_gru, count_holes, pool_ties)}
#: Operations for which the engine has another algorithm than torch, or torch has several.
CHOICES = {
    **LARGE_LAYERS,
    **{f"checkpointed {name}": functools.partial(recompute, f, False) for name, f in LARGE_LAYERS.items()},
    "reentrant run_gru": functools.partial(recompute, run_gru, True),
    **{f.__name__: f for f in (put_token, differentiate_attention, encode, look_up)},
}


def count_in_inference(loop, a):
    with torch.inference_mode():
        loop.read(a.detach().float().flatten().sum() + a[:, 0].gt(0.01).sum().item())


def pass_twice(loop, a, b):
    y = loop.model.second(a).tanh()
    (slope,) = torch.autograd.grad(y.sum(), loop.model.second.weight, create_graph=True)
    (slope.square().mean() / 50).backward(retain_graph=True)
    loop.read(loop.model.second.weight.grad)
    return y


def move_weights(loop):
    for p in loop.model.first.parameters():
        p.data = p.data * 0.95


def copy_model(loop):
    loop.earlier = loop.model, loop.optimizer
    loop.model = Model()
    loop.model.load_state_dict(loop.earlier[0].state_dict())
    loop.optimizer = torch.optim.SGD(loop.model.parameters(), 0.02, momentum=0.5)


def swap_models(loop):
    if loop.earlier is None:
        copy_model(loop)
    else:
        loop.earlier, (loop.model, loop.optimizer) = (loop.model, loop.optimizer), loop.earlier


def replace_weight(loop, change):
    loop.model.first.weight = nn.Parameter(change(loop.model.first.weight.detach()))
    loop.optimizer.add_param_group({"params": loop.model.first.weight})


#: What may give the model other tensors before a step.
REBINDINGS = {
    **{f.__name__: f for f in (move_weights, copy_model, swap_models)},
    "new weight": functools.partial(replace_weight, change=lambda x: x * 0.9),
    "transposed weight": functools.partial(replace_weight, change=lambda x: x.clone().T),
    "shared memory": lambda loop: setattr(loop.model.first.bias, "data", loop.model.scale.data),
}


def raise_error(loop, a):
    raise ValueError


def hook_node(loop, a):
    node = torch.autograd.graph.get_gradient_edge(loop.model.first.bias).node
    loop.hooks.enter_context(node.register_prehook(lambda gradients, node=node: (gradients[0] * 0.5,)))


def hook_accumulated(loop, a):
    weight = loop.model.first.weight
    loop.hooks.enter_context(weight.register_hook(lambda new: new if weight.grad is None else new - weight.grad / 9))


def call_clone(loop, a):
    clone = object.__new__(nn.Linear)
    vars(clone).update(vars(loop.model.first), _parameters={"weight": torch.eye(WIDTH), "bias": None})
    loop.read(clone(a))


def save(loop, a):
    torch.save(a, file := io.BytesIO())
    loop.read(torch.load(io.BytesIO(file.getvalue()), weights_only=False).contiguous())


def replace_tagged_data(loop, a):
    x = torch.ones(2, WIDTH).as_subclass(Tagged)
    y = loop.model.second(x)
    x.data = torch.rand(2, WIDTH)
    loop.read(*torch.autograd.grad(y.sum(), loop.model.second.weight))


def halve(array):
    array[..., :2] *= 0.5


def on_event(event):
    def operation(loop, a, b):
        event(loop, a)
        return a

    return operation


#: Each takes an earlier result. Most make no call that a recorded step would miss.
EVENTS = {
    "edit input": lambda loop, a: loop.offset.mul_(0.5),
    "edit input's data": lambda loop, a: loop.offset.data.add_(0.25),
    "edit input by NumPy": lambda loop, a: halve(loop.offset_array),
    "replace input's data": lambda loop, a: setattr(loop.gate, "data", torch.rand(WIDTH)),
    "edit batch": lambda loop, a: loop.x[0].zero_(),
    "edit batch by NumPy": lambda loop, a: halve(loop.export(loop.x)),
    "edit weight by NumPy": lambda loop, a: halve(loop.weight_array),
    "edit weight's data": lambda loop, a: loop.model.first.weight.data.mul_(0.9),
    "switch dropout": lambda loop, a: loop.model.stock.train(not loop.model.stock.training),
    "edit statistics": lambda loop, a: loop.model.norm.running_mean.add_(1),
    "edit array": lambda loop, a: [halve(array) for array in loop.arrays[-1:]],
    "edit result": lambda loop, a: a.detach()[0].mul_(0.5),
    "read statistics": lambda loop, a: loop.seen.append(["statistics", loop.statistics_array.tolist()]),
    "read generator": lambda loop, a: loop.read_generator(),
    "read all": lambda loop, a: loop.read(a),
    "keep data": lambda loop, a: loop.keep(a.data),
    "keep maximum": lambda loop, a: loop.keep(a.logsumexp(1).max(0).values),
    "set attribute": lambda loop, a: setattr(a, "factor", 2.0),
    "refer weakly": lambda loop, a: loop.marked.__setitem__(id(a), a),
    "retain gradient": lambda loop, a: loop.retained.append(a) or (a.requires_grad and a.retain_grad()),
    "early backward": lambda loop, a: a.requires_grad and a.backward(torch.full(a.shape, 0.1), retain_graph=True),
    "copy model": lambda loop, a: loop.read(copy.deepcopy(loop.model.norm).running_var),
    "copy result": lambda loop, a: loop.keep(copy.deepcopy(a.detach())),
    "make tensor": lambda loop, a: loop.keep(torch.tensor([a[0, 0], 1])) + loop.keep(torch.tensor(a)).sum(),
    "make tensor alike": lambda loop, a: loop.keep(a.new_tensor([1, 2])),
    "apply a function": lambda loop, a: loop.keep(a.detach().clone().apply_(abs)),
    "make parameter": lambda loop, a: loop.keep(nn.Parameter(a)),
    "construct subclass": lambda loop, a: loop.keep(Tagged(a.detach()) + Tagged([1.0])),
    "cast data": lambda loop, a: loop.keep(a.data.as_subclass(Tagged)),
    "construct from data": lambda loop, a: loop.keep(Tagged(a.data)),
    "parameter from data": lambda loop, a: loop.keep(nn.Parameter(a.data)),
    "export data": lambda loop, a: loop.keep(torch.from_dlpack(a.data)),
    "evaluate": lambda loop, a: evaluate(loop, torch.no_grad),
    "infer": lambda loop, a: evaluate(loop, torch.inference_mode),
    "trace": lambda loop, a: loop.read(torch.jit.trace(lambda x: x.sin(), a, check_trace=False)(torch.ones(2))),
    **{f.__name__: f for f in (raise_error, hook_node, hook_accumulated, call_clone, save, replace_tagged_data)},
    "count in inference": count_in_inference,
    "count distinct": lambda loop, a: loop.read(a.detach().gt(0.01).sum(1).unique()),
    "take a quantile": lambda loop, a: loop.keep(a.detach().quantile(0.3)),
    "read an earlier result": lambda loop, a: [loop.read(x) for x in loop.kept[: loop.first_kept][-1:]],
}
#: Each takes two earlier results of shape (rows, WIDTH), and returns another.
OPERATIONS = {
    "layer": lambda loop, a, b: loop.model.second(a).tanh(),
    "stock layers": lambda loop, a, b: loop.model.stock(a),
    "stock layers on the batch": lambda loop, a, b: a * loop.model.stock(loop.x),
    "stock layers on noise": lambda loop, a, b: a * loop.model.stock(torch.randn(a.shape)),
    "shared layer": lambda loop, a, b: loop.model.first(a),
    "batch norm": lambda loop, a, b: loop.model.norm(a),
    "product": lambda loop, a, b: a * b.sigmoid(),
    "parameter": lambda loop, a, b: a * loop.model.scale.exp(),
    "annealed": lambda loop, a, b: a * (1 / (1 + loop.step)) + loop.step % 2,
    "changing constant": lambda loop, a, b: F.softplus(a, beta=1 + loop.step % 2),
    "relu in place": lambda loop, a, b: (a - b + 0.1).relu_(),
    "split": lambda loop, a, b: torch.cat([*a.chunk(3, 1)[1:], b[:, :2]], 1),
    "expand": lambda loop, a, b: a.mean(0, keepdim=True).expand_as(b),
    "softmax": lambda loop, a, b: a.t().softmax(0).t(),
    "no kernel": lambda loop, a, b: a.cumsum(1).flip(0) / 3,
    "detach": lambda loop, a, b: a.detach(),
    "dropout": lambda loop, a, b: F.dropout(a, 0.25),
    "noise": lambda loop, a, b: a + torch.randn(a.shape),
    "noise like": lambda loop, a, b: a * torch.rand_like(b),
    "branch on values": lambda loop, a, b: a.sin() if a.sum() > 0.01 else b.cos(),
    "read": lambda loop, a, b: a * round(b.abs().mean().item() + 0.501),
    "keep": lambda loop, a, b: loop.keep(a),
    "keep a view": lambda loop, a, b: loop.keep(a[:, 1:2]) + b,
    "keep a parameter's view": lambda loop, a, b: a + loop.keep(loop.model.scale.detach()[None]),
    "mask": lambda loop, a, b: a + b[b > 0.01].sum() / 10,
    "fixed mask": lambda loop, a, b: a + b[:, torch.arange(WIDTH) % 3 == loop.step % 3].sum(1, keepdim=True),
    "count": lambda loop, a, b: a / (1 + len(b.detach().gt(0.01).nonzero())),
    "function": lambda loop, a, b: Reverse.apply(a),
    "pure function": lambda loop, a, b: torch.add(*Surrogate.apply(a, b, 2.0)),
    "part of a pure function": lambda loop, a, b: Surrogate.apply(a, b, 0.5)[0],
    "repeated layer": lambda loop, a, b: loop.model.first(a).tanh() * loop.model.first(a) + loop.model.first(b),
    **{f.__name__: f for f in (scale_by_variable, filter_modes)},
    **{f.__name__: f for f in (write_through_view, change_behind_view, convolve_and_change, fill_buffer)},
    **{f.__name__: f for f in (update_average, hook_tensor, hook_module, hook_parameter, change_input)},
    **{f.__name__: f for f in (differentiate, differentiate_output, differentiate_twice, differentiate_parts, reseed)},
    "pass twice": pass_twice,
    "tensors as numbers": lambda loop, a, b: a * b.new_full((1,), loop.gate[0]) + b[:, : torch.tensor(1)],
    "offset": lambda loop, a, b: a + loop.offset,
    "saved offset": lambda loop, a, b: a * loop.offset.expand_as(a) * loop.gate,
    "saved average": lambda loop, a, b: loop.model.scale * loop.model.average + a,
    "attribute": lambda loop, a, b: a * getattr(a, "factor", 1.0) * (1 + (id(a) in loop.marked)),
    "rrelu": lambda loop, a, b: F.rrelu(a.tanh() + (2 if loop.step < 4 else -2), training=True),
    "poisson": lambda loop, a, b: a + torch.poisson(torch.zeros_like(b) + loop.step // 4),
    "script": lambda loop, a, b: SCRIPTED.scale(a),
    "script on statistics": lambda loop, a, b: a + SCRIPTED.scale(loop.model.norm.running_var),
    "func.grad": lambda loop, a, b: torch.func.grad(lambda x: x.sin().sum())(a),
    "vmap": lambda loop, a, b: torch.vmap(torch.sin)(a),
    "subclass": lambda loop, a, b: a.as_subclass(torch.Tensor),
    "tag": lambda loop, a, b: a.as_subclass(Tagged),
    "tagged input": lambda loop, a, b: a * loop.model.second(loop.x.as_subclass(Tagged)),
    "checkpoint": lambda loop, a, b: checkpoint(loop.model.norm, a, use_reentrant=False),
    "checkpointed block": lambda loop, a, b: checkpoint(block, loop, a, b, use_reentrant=False),
    "checkpointed tanh": lambda loop, a, b: checkpoint(OPERATIONS["layer"], loop, a, b, use_reentrant=False),
    "reentrant block": lambda loop, a, b: checkpoint(block, loop, a, b, use_reentrant=True),
    "attend": lambda loop, a, b: (a @ b.T / 9).softmax(1) @ b,
    "flatten": lambda loop, a, b: a.reshape(a.size(0) * 2, 3).softmax(1).view(*b.shape),
    "shift": lambda loop, a, b: torch.cat([a[len(a) // 2 :], b[: len(a) // 2]]),
    "first rows": lambda loop, a, b: a + b[:4].sum(0) / (1 + b.shape[0]),
    "edges": lambda loop, a, b: a + b[torch.arange(2 + loop.step * 5 % 7) % max(len(b), 1)].mean(0),
    **{f.__name__: f for f in (hook_earlier, change_after_region)},
    **{f.__name__: f for f in (catch_bad_index, catch_bad_matrix, pack, align, export, second_head)},
    "variable": lambda loop, a, b: a * torch.autograd.Variable(b.data.new(b.size()).normal_()),
    "old type": lambda loop, a, b: (
        a * (1 + isinstance(a, torch.FloatTensor)) / (2 + isinstance(a > 0, torch.LongTensor))
    ),
    "features of the batch": lambda loop, a, b: a + (loop.x[..., None] - loop.offset).sin().mean(1),
    **{f.__name__: f for f in (index_by_numpy, filter_spectrum)},
    **DIVISIONS,
    **CHOICES,
    **{name: on_event(event) for name, event in EVENTS.items()},
}
if not HAS_TORCHSCRIPT:
    del OPERATIONS["script"], OPERATIONS["script on statistics"], OPERATIONS["trace"]
#: What may enclose an operation.
CONTEXTS = {
    "no_grad": torch.no_grad,
    "no inference": lambda: torch.inference_mode(False),
    "profiler": lambda: torch.autograd.profiler.profile(record_shapes=True, use_kineto=False),
    "anomaly": lambda: torch.autograd.set_detect_anomaly(True),
    "saved hooks": lambda: torch.autograd.graph.saved_tensors_hooks(torch.Tensor.detach, torch.Tensor.clone),
    "fork_rng": lambda: torch.random.fork_rng(devices=[]),
    "device": lambda: torch.device("cpu"),
    "mode": Swapping,
}


def differentiate_heads(loop, loss):
    loss.backward()
    for head, _ in loop.heads:
        head.backward(inputs=[loop.model.second.weight])


def differentiate_features(loop, loss, create_graph=False):
    loss.backward()
    for head, features in loop.heads:
        loop.keep(*torch.autograd.grad(head, features, create_graph=create_graph))


def retain(loop, loss):
    loss.backward(retain_graph=True)


def differentiate_kept(loop, loss, create_graph=False):
    retain(loop, loss)
    recent = loop.kept[loop.first_kept : -1]
    targets = [x for x in (*recent, loop.model.second.weight) if x.requires_grad]
    gradients = torch.autograd.grad(loss, targets, retain_graph=True, create_graph=create_graph, allow_unused=True)
    if create_graph and (terms := [x.square().sum() for x in gradients if x is not None]):
        gradients = torch.autograd.grad(sum(terms), targets, allow_unused=True)
    for x in gradients:
        loop.read(None if x is None else x.contiguous())


def differentiate_after_edit(loop, loss, is_counted):
    retain(loop, loss)
    weight = loop.model.second.weight
    (weight.detach() if is_counted else weight.data).mul_(0.9)
    loss.backward()


#: These ask for the graph to be retained.
RETENTIONS = {
    "retained": lambda loop, loss: retain(loop, loss) or loss.backward(),
    "retained in vain": retain,
    "retained for kept results": differentiate_kept,
    "retained for a second derivative": functools.partial(differentiate_kept, create_graph=True),
    "retained past an update": functools.partial(differentiate_after_edit, is_counted=True),
    "retained past an edit of data": functools.partial(differentiate_after_edit, is_counted=False),
}
#: What may take the place of ``loss.backward()``.
ENDINGS = {
    "twice": lambda loop, loss: loss.backward() or loss.backward(),
    "twice for one": lambda loop, loss: loss.backward() or loss.backward(inputs=[loop.model.first.bias]),
    **RETENTIONS,
    "thread": lambda loop, loss: loop.pool.submit(loss.backward).result(),
    "function": lambda loop, loss: torch.autograd.backward([loss]),
    "none": lambda loop, loss: None,
    "evaluation": lambda loop, loss: loss.backward() or evaluate(loop, torch.no_grad),
    "inference": lambda loop, loss: loss.backward() or evaluate(loop, torch.inference_mode),
    "heads": differentiate_heads,
    "features": differentiate_features,
    "features with a graph": functools.partial(differentiate_features, create_graph=True),
}


class Loop:
    """A loop with a statement ``(name, steps, a, b, place, steps in that place)`` for each entry of ``body``.

    The place is one of `CONTEXTS` or "thread". ``ending`` is one of `ENDINGS` and ``rebinding`` one of
    `REBINDINGS`, each with its steps.
    """

    def __init__(self, body, rows=(4,), accumulates=False, ending=("none", ()), rebinding=("", ()), device="cpu"):
        self.device, self.generator = device, get_generator()
        self.generator.manual_seed(0)
        self.body, self.rows, self.accumulates, self.ending = body, rows, accumulates, ending
        self.rebinding, self.earlier = rebinding, None
        self.model, self.large = Model(), get_large_layers()
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.02, momentum=0.5)
        self.offset_array = np.ones(WIDTH, np.float32)
        self.offset = torch.from_numpy(self.offset_array) if device == "cpu" else torch.ones(WIDTH)
        self.gate = torch.ones(WIDTH)
        self.weight_array = self.export(self.model.second.weight)
        self.statistics_array = self.export(self.model.norm.running_mean)
        self.kept, self.retained, self.arrays, self.heads, self.seen = [], [], [], [], []
        self.marked = weakref.WeakValueDictionary()

    def export(self, x):
        """Return an array that shares the tensor's memory, which on a GPU no array does."""
        return x.detach().numpy() if self.device == "cpu" else x.detach().to("cpu", copy=True).numpy()

    def keep(self, x):
        self.kept.append(x)
        return x

    def read(self, x):
        form = (
            None
            if x is None
            else (type(x).__name__, getattr(x, "depth", 0), x.shape, x.stride(), x.dtype, x.requires_grad)
        )
        self.seen.append([f"step {self.step}: {form}", [] if x is None else x.tolist()])

    def read_generator(self):
        self.seen.append([f"step {self.step}: generator {zlib.crc32(self.generator.get_state().numpy())}", []])

    def compute_loss(self):
        results = [self.x, self.x, self.model.first(self.x) + self.offset]
        for name, steps, a, b, place, placed_steps in self.body:
            place = place if self.step in placed_steps else None
            if self.step in steps and place == "thread":
                results.append(self.run_in_thread(OPERATIONS[name], results[-a], results[-b]))
            elif self.step in steps:
                with CONTEXTS.get(place, contextlib.nullcontext)():
                    results.append(OPERATIONS[name](self, results[-a], results[-b]))
            else:
                results.append(results[-a])
        return (torch.stack(results[2:]) + self.offset).tanh().square().mean((1, 2)).sum()

    def run_in_thread(self, operation, a, b):
        try:
            return self.pool.submit(operation, self, a, b).result()
        finally:
            self.pool.submit(int).result()  # by then the thread has dropped the arguments

    def run_step(self):
        if self.step in self.rebinding[1]:
            REBINDINGS[self.rebinding[0]](self)
        self.x = torch.randn(self.rows[self.step % len(self.rows)], WIDTH)
        self.heads.clear()
        self.first_kept = len(self.kept)
        ending, steps = self.ending
        try:
            loss = self.keep(self.compute_loss())
            ENDINGS[ending](self, loss) if self.step in steps else loss.backward()
        except (RuntimeError, ValueError, IndexError, TypeError) as error:
            self.seen.append([f"step {self.step}: {type(error).__name__} {str(error)[:40]}", []])
            self.optimizer.zero_grad()  # how far backward came depends on the threads that made its nodes
        self.read_generator()
        self.seen.append([f"step {self.step}: sinc(0) is {torch.zeros(()).sinc_().item()}", []])
        for x in (*(p.grad for p in self.model.parameters()), *self.model.buffers()):
            self.read(x)
        if not self.accumulates or self.step % 2:
            self.optimizer.step()
            self.optimizer.zero_grad()

    def run(self):
        """Return each observation as a description and its numbers."""
        with (
            ThreadPoolExecutor(1) as self.pool,
            contextlib.ExitStack() as self.hooks,
            warnings.catch_warnings(action="ignore"),
        ):
            for self.step in range(STEPS):
                self.run_step()
            for x in (*self.model.parameters(), *self.kept, *(x.grad for x in self.retained)):
                self.read(x)
        return self.seen + [["array", array.tolist()] for array in self.arrays]


if __name__ == "__main__":
    torch.set_num_threads(1)
    if "gpu" in sys.argv:
        use_gpu()
    for line in sys.stdin:
        seen = Loop(**json.loads(line)).run()
        assert "manyhands" not in sys.modules
        sys.stdout.write(json.dumps(seen) + "\n")
        sys.stdout.flush()
