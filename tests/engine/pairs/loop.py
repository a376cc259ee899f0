"""A small language model's training loop, which takes at most one option of each feature and notes all its results.

As a script it runs one loop for each line of JSON on its input. It never imports manyhands, so that is plain PyTorch.
"""

import base64
import contextlib
import functools
import json
import logging
import os
import sys
import warnings

import torch
import torch._dynamo
import torch._functorch.config
import torch._inductor.config
import torch.distributed as dist
from torch import nn
from torch.autograd import Function
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

WIDTH, WORDS, ROWS, LENGTH, STEPS = 32, 32, 4, 8, 8
#: The step at which the options that can begin late do so, and at which compiled code goes to the compiler.
LATE = 4
DTYPES = {"bfloat16": torch.bfloat16, "float16": torch.float16}


# -- custom functions, one for each option of ctx. No backward pass is the derivative of its forward pass. -------------


class Saved(Function):
    @staticmethod
    def forward(ctx, x):
        ctx.save_for_backward(x, y := x.tanh())
        return y

    @staticmethod
    def backward(ctx, gradient):
        x, y = ctx.saved_tensors
        return gradient * (1 - y * x / 4)


class Attribute(Function):
    @staticmethod
    def forward(ctx, x, factor):
        ctx.factor, ctx.slope = factor, x.cos()
        return x * factor

    @staticmethod
    def backward(ctx, gradient):
        return gradient * ctx.slope / ctx.factor, None


class Unmaterialized(Function):
    @staticmethod
    def forward(ctx, x):
        ctx.set_materialize_grads(False)
        return x.clone(), x.sin()

    @staticmethod
    def backward(ctx, a, b):
        return a if b is None else b if a is None else (a + b) / 2


class Materialized(Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone(), x.sin()

    @staticmethod
    def backward(ctx, a, b):
        return a * (b + 1).cos()


class NonDifferentiable(Function):
    @staticmethod
    def forward(ctx, x):
        ctx.mark_non_differentiable(gate := x.sigmoid())
        return x * 2, gate

    @staticmethod
    def backward(ctx, gradient, unused):
        return gradient + unused


class Needs(Function):
    @staticmethod
    def forward(ctx, x, y):
        return x + y

    @staticmethod
    def backward(ctx, gradient):
        return (gradient / 2, gradient / 4) if ctx.needs_input_grad[1] else (gradient * 2, None)


class Dirty(Function):
    @staticmethod
    def forward(ctx, x):
        ctx.mark_dirty(x)
        return x.mul_(0.5)

    @staticmethod
    def backward(ctx, gradient):
        return gradient * 2


class SetUp(Function):
    @staticmethod
    def forward(x):
        return x.sin()

    @staticmethod
    def setup_context(ctx, inputs, output):
        ctx.save_for_backward(output)

    @staticmethod
    def backward(ctx, gradient):
        return gradient * (ctx.saved_tensors[0] + 1)


class ForForward(Function):
    @staticmethod
    def forward(ctx, x):
        ctx.save_for_forward(x)
        return x.sin()

    @staticmethod
    def jvp(ctx, tangent):
        return tangent * ctx.saved_tensors[0]

    @staticmethod
    def backward(ctx, gradient):
        return gradient / 2


class Once(Function):
    @staticmethod
    def forward(ctx, x):
        return x.tanh()

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx, gradient):
        return gradient / 2


class Product(Function):
    """Its backward pass has the autocast of its forward pass."""

    @staticmethod
    @torch.amp.custom_fwd(device_type="cpu")
    def forward(ctx, x, weight):
        ctx.save_for_backward(x, weight)
        return x @ weight

    @staticmethod
    @torch.amp.custom_bwd(device_type="cpu")
    def backward(ctx, gradient):
        x, weight = ctx.saved_tensors
        return gradient @ weight.T / 2, x.flatten(0, 1).T @ gradient.flatten(0, 1)


class CastProduct(Product):
    @staticmethod
    @torch.amp.custom_fwd(device_type="cpu", cast_inputs=torch.float32)
    def forward(ctx, x, weight):
        ctx.save_for_backward(x, weight)
        return x @ weight


def use_one_result(kind, model, x):
    main, model.side = kind.apply(x)
    return main


FUNCTIONS = {
    "save_for_backward": lambda model, x: Saved.apply(x),
    "attributes": lambda model, x: Attribute.apply(x, 0.5),
    "set_materialize_grads": functools.partial(use_one_result, Unmaterialized),
    "an unused result": functools.partial(use_one_result, Materialized),
    "mark_non_differentiable": lambda model, x: torch.mul(*NonDifferentiable.apply(x)),
    "needs_input_grad": lambda model, x: Needs.apply(Needs.apply(x, x.detach().sin()), x.cos()),
    "mark_dirty": lambda model, x: Dirty.apply(x + 1),
    "setup_context": lambda model, x: SetUp.apply(x),
    "save_for_forward": lambda model, x: ForForward.apply(x),
    "once_differentiable": lambda model, x: Once.apply(x),
    "custom_fwd": lambda model, x: Product.apply(x, model.mix),
    "cast_inputs": lambda model, x: CastProduct.apply(x, model.mix).to(x.dtype),
}


# -- the model ---------------------------------------------------------------------------------------------------------


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(2))

    def forward(self, x):
        for layer in self.layers:
            x = layer(x).tanh()
        return x


class WatchingBlock(Block):
    """It branches on a value inside a loop, so that the compiler leaves its frame uncompiled.

    The compiler remembers that of the code, and would leave a shared ``forward`` uncompiled in all later loops.
    """

    def forward(self, x):
        for layer in self.layers:
            x = layer(x).tanh()
            if x.isnan().any():
                break
        return x


class Model(nn.Module):
    def __init__(self, options, watches):
        super().__init__()
        self.options = options
        self.embed, self.block = nn.Embedding(WORDS, WIDTH), WatchingBlock() if watches else Block()
        self.project, self.head = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WORDS)
        self.scale = nn.Parameter(torch.rand(WIDTH) + 0.5)
        self.mix = nn.Parameter(torch.randn(WIDTH, WIDTH) / 6)
        self.run_block = self.block.__call__
        self.hooks_result = False

    def attend(self, x, mask):
        q = self.project(x)
        if "derivative" in self.options:  # the fused kernel has no second derivative
            return (q @ x.mT / 6).masked_fill(~mask[:, None], -1e4).softmax(-1) @ x
        x = x.to(q.dtype)[:, None]
        return F.scaled_dot_product_attention(q[:, None], x, x, attn_mask=mask[:, None, None])[:, 0]

    def transform(self, x):
        x = x + self.run_block(x)
        if self.hooks_result and x.requires_grad:
            x.register_hook(lambda gradient: gradient / 2)
        return FUNCTIONS[self.options["function"]](self, x) if "function" in self.options else x

    def forward(self, tokens, mask):
        x = self.embed(tokens)
        if self.options.get("derivative") == "by an input":
            self.inputs = [x]
        if kind := self.options.get("checkpoint"):
            x = checkpoint(self.transform, x, use_reentrant=kind == "reentrant")
        else:
            x = self.transform(x)
        x = x @ self.mix + (self.attend(x, mask) if "padding" in self.options else self.project(x))
        x = x * torch.rsqrt(x.float().pow(2).mean(-1, keepdim=True) + 1e-6).to(x.dtype) * self.scale
        return self.head(x)


# -- what the loop does to it ------------------------------------------------------------------------------------------


def assign_data(loop):
    for p in loop.model.parameters():
        p.data = p.data * 0.8


def edit_data(loop):
    for p in loop.model.parameters():
        p.data.mul_(0.8)


def edit_in_place(loop):
    with torch.no_grad():
        loop.model.head.weight.mul_(0.5)
        loop.model.block.layers[0].bias.add_(0.25)


def replace_parameters(loop):
    for layer in loop.model.head, loop.model.block.layers[1]:
        layer.weight = nn.Parameter(layer.weight.detach() * 0.7)
        loop.optimizer.add_param_group({"params": layer.weight})


def add_hook(loop):
    model = loop.model
    match loop.options["hook"]:
        case "of a result":
            model.hooks_result = True
        case "of a parameter":
            model.project.weight.register_hook(lambda gradient: gradient / 2)
        case "after accumulation":
            model.head.weight.register_post_accumulate_grad_hook(lambda p: loop.note("accumulated", p.grad))
        case "of a forward pass":
            model.project.register_forward_hook(lambda module, args, y: y / 2)
        case "of a backward pass":
            model.project.register_full_backward_hook(lambda module, inputs, outputs: (inputs[0] / 2,))


def halve_bucket(_, bucket):
    """Stand for an exchange with a rank whose gradients are zero."""
    future = torch.futures.Future()
    future.set_result(bucket.buffer().detach() / 2)
    return future


REBINDINGS = {
    "data": assign_data,
    "data in place": edit_data,
    "in place": edit_in_place,
    "parameters": replace_parameters,
}
#: The options of each feature.
FEATURES = {
    "compile": ["inductor", "handed over", "eager", "aot_eager"],
    "autocast": [*DTYPES, "around backward", "around the loop"],
    "weights": [*DTYPES, "float32 gradients"],
    "device": ["cuda"],
    "padding": ["fixed length", "changing length"],
    "retention": ["in vain", "the same loss", "another loss"],
    "derivative": ["by an input", "by a weight", "create_graph"],
    "rebinding": list(REBINDINGS),
    "function": list(FUNCTIONS),
    "checkpoint": ["reentrant", "not reentrant"],
    "hook": [
        *("of a result", "of a parameter", "after accumulation"),
        *("of a forward pass", "of a backward pass", "of saved tensors"),
    ],
    "accumulation": ["two batches"],
    "parallel": ["plain", "unused parameters and views"],
}


class Loop:
    """A loop with some ``options`` of `FEATURES`. The other arguments vary how it uses those.

    - ``late``: the features that begin only at the step `LATE`
    - ``scope``: what is compiled: the "block", the "model" or the whole "step"
    - ``moment``: when weights are rebound: "before" the forward pass, "between" that and backward, or "after" a pass

    As it is, it runs as its author would on a CPU: without CUDA, and without the compilation that replays replace.
    """

    device = "cpu"

    def __init__(self, options, late=(), scope="block", watches=False, moment="before"):
        self.options, self.late, self.scope, self.watches, self.moment = options, late, scope, watches, moment
        self.step, self.seen = 0, []

    def get(self, feature):
        """Return the option that a feature has at this step."""
        return None if feature in self.late and self.step < LATE else self.options.get(feature)

    def note(self, name, x):
        values = b"" if x is None else x.detach().float().cpu().contiguous().numpy().tobytes()
        form = None if x is None else (tuple(x.shape), x.requires_grad, name == "loss" or x.dtype)
        self.seen.append([f"step {self.step}: {name} {form}", base64.b64encode(values).decode()])

    def compile(self, function):
        backend = self.options["compile"]
        if backend == "inductor":
            return function
        if backend != "handed over":
            return torch.compile(function, backend=backend)
        compiled = torch.compile(function)
        return lambda *args: (function if self.step < LATE else compiled)(*args)

    def build(self):
        torch.manual_seed(0)
        self.generator = torch.Generator().manual_seed(1)
        if self.device == "cuda":
            torch.ones(1).half()  # from which on CUDA's autocast casts
        weights = self.options.get("weights")
        dtype = DTYPES.get(weights, torch.bfloat16) if weights else torch.float32
        self.call = self.model = model = Model(self.options, self.watches).to(self.device, dtype)
        self.optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
        if parallel := self.options.get("parallel"):
            searches = parallel != "plain"
            self.call = nn.parallel.DistributedDataParallel(
                model,
                device_ids=[0] if self.device == "cuda" else None,
                find_unused_parameters=searches,
                gradient_as_bucket_view=searches,
            )
            self.call.register_comm_hook(None, halve_bucket)
        self.parallel, self.take_pass = self.call, self.run_passes
        if "compile" in self.options and self.scope == "block":
            model.run_block = self.compile(model.block)
        elif "compile" in self.options and self.scope == "model":
            self.call = self.compile(self.call)
        elif "compile" in self.options:
            self.take_pass = self.compile(self.run_passes)

    def draw_batch(self):
        padding = self.options.get("padding")
        length = LENGTH + (self.step * 3 % 5 if padding == "changing length" else 0)
        tokens = torch.randint(WORDS, (ROWS, length), generator=self.generator)
        lengths = torch.randint(2, length + 1, (ROWS, 1), generator=self.generator)
        mask = torch.arange(length) < (lengths if self.get("padding") else torch.full_like(lengths, length))
        return [x.to(self.device) for x in (tokens, mask, tokens.masked_fill(~mask, -100))]

    def cast(self, *places):
        """Return the autocast of this step if it belongs in one of these places."""
        if (kind := self.get("autocast")) not in places:
            return contextlib.nullcontext()
        return torch.autocast(self.device, DTYPES.get(kind, torch.bfloat16))

    def stop_casting(self):
        is_lasting = self.get("autocast") == "around the loop"
        return torch.autocast(self.device, enabled=False) if is_lasting else contextlib.nullcontext()

    def rebind(self, moment):
        if moment == self.moment and self.step % 2 and (kind := self.get("rebinding")):
            REBINDINGS[kind](self)

    def compute_loss(self, tokens, mask, labels):
        saves = self.get("hook") == "of saved tensors"
        hooks = torch.autograd.graph.saved_tensors_hooks(torch.Tensor.detach, torch.Tensor.clone)
        with hooks if saves else contextlib.nullcontext(), self.cast(*DTYPES):
            logits = self.call(tokens, mask)
            loss = F.cross_entropy(logits.float().flatten(0, 1), labels.flatten())
        if (derivative := self.get("derivative")) in ("by an input", "by a weight"):
            target = self.model.inputs.pop() if derivative == "by an input" else self.model.block.layers[0].weight
            with self.stop_casting():
                (slope,) = torch.autograd.grad(8 * loss, target, create_graph=True)
            loss = loss + slope.float().square().sum() / 16
        return 8 * loss, logits

    def run_passes(self, *batch):
        loss, logits = self.compute_loss(*batch)
        retention = self.get("retention")
        if retention != "another loss":
            del logits
        with self.stop_casting():
            self.rebind("between")
            if self.get("derivative") == "create_graph":
                loss.backward(create_graph=True)
            elif retention:
                loss.backward(retain_graph=True)
            else:
                loss.backward()
            self.rebind("after")
            if retention == "the same loss":
                loss.backward()
            elif retention == "another loss":
                (16 * logits.float().square().mean()).backward()
        return loss.detach()

    def run_step(self):
        if self.step == (LATE if "hook" in self.late else 0) and "hook" in self.options:
            add_hook(self)
        for p in self.model.parameters() if self.get("weights") == "float32 gradients" else ():
            p.grad_dtype = torch.float32
        self.rebind("before")
        batches = 2 if self.get("accumulation") else 1
        for index in range(batches):
            is_local = index < batches - 1 and "parallel" in self.options
            with self.parallel.no_sync() if is_local else contextlib.nullcontext(), self.cast("around backward"):
                self.note("loss", self.take_pass(*self.draw_batch()))
        for name, p in self.model.named_parameters():
            self.note(name, p.grad)
        with self.stop_casting():
            nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
            self.optimizer.step()

    def run(self):
        """Return each observation as a description and its numbers."""
        with warnings.catch_warnings(action="ignore"), contextlib.ExitStack() as lasting:
            self.build()
            for self.step in range(STEPS):
                if self.step == (LATE if "autocast" in self.late else 0):
                    lasting.enter_context(self.cast("around the loop"))
                earlier = len(self.seen)
                try:
                    self.run_step()
                except RuntimeError as error:
                    del self.seen[earlier:]  # how far a pass has come depends on the order of its nodes
                    self.seen.append([f"step {self.step}: error {' '.join(str(error).split()[:5])}", ""])
                    break
                self.optimizer.zero_grad()
            for name, p in self.model.named_parameters():
                self.note(f"final {name}", p)
        return self.seen


def prepare_process():
    """Start a process group of one rank. Let loops share compiled code, which takes most of their time to make."""
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo0" if sys.platform == "darwin" else "lo"
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    torch._dynamo.config.recompile_limit = torch._dynamo.config.accumulated_recompile_limit = 10_000
    torch._dynamo.config.skip_nnmodule_hook_guards = False  # or a loop could get the code of one without its hook
    torch._inductor.config.compile_threads = 1
    torch._functorch.config.donated_buffer = False  # or no compiled graph could be retained
    logging.disable(logging.WARNING)


if __name__ == "__main__":
    prepare_process()
    for line in sys.stdin:
        seen = Loop(**json.loads(line)).run()
        assert "manyhands" not in sys.modules
        sys.stdout.write(json.dumps(seen) + "\n")
        sys.stdout.flush()
    dist.destroy_process_group()
