"""Steps with three free sizes. Each model is a function that returns a module and its step."""

import functools

import torch
from torch import nn
from torch.nn import functional as F


def mlp():
    net = nn.Sequential(nn.Linear(8, 12), nn.BatchNorm1d(12), nn.ReLU(True), nn.Dropout(), nn.Linear(12, 3))
    return net, lambda new, a, b, c: F.cross_entropy(net(new(a, 8)), new(a, below=3))


def encoder(dropout):
    layer = nn.TransformerEncoderLayer(8, 2, 12, dropout, batch_first=True)
    net = nn.ModuleList([nn.Embedding(9, 8), nn.Embedding(64, 8), nn.TransformerEncoder(layer, 2)])

    def step(new, a, b, c):
        tokens = new(a, b, below=9)
        return net[2](net[0](tokens) + net[1].weight[:b], src_key_padding_mask=tokens == 0).mean(1)

    return net, step


def graph_network():
    net = nn.ModuleList(nn.Linear(8, 8) for _ in range(3))

    def step(new, nodes, edges, graphs):
        x = new(nodes, 8)
        pairs = new(2, edges, below=2)
        x = net[0](x + torch.zeros_like(x).index_add_(0, pairs[1], x[pairs[0]])).relu()
        source, target = torch.cat([pairs, torch.arange(nodes).repeat(2, 1)], 1)
        norm = torch.zeros(nodes).scatter_add_(0, target, torch.ones(target.size(0))).pow(-0.5)
        norm[norm == float("inf")] = 0
        messages = net[1](x).index_select(0, source) * (norm[source] * norm[target])[:, None]
        x = x.new_zeros(nodes, 8).scatter_add(0, target[:, None].expand_as(messages), messages)
        heads = net[2](x).view(-1, 2, 4)
        score = F.leaky_relu((heads[source] + heads[target]).sum(-1))
        top = x.new_zeros(nodes, 2).scatter_reduce(0, target[:, None].expand(-1, 2), score, "amax", include_self=False)
        score = (score - top[target]).exp()
        x = F.elu(torch.zeros_like(heads).index_add(0, target, heads[source] * score.unsqueeze(-1))).flatten(1)
        return torch.zeros(graphs, 8).index_add(0, new(nodes, below=2), x) / graphs

    return net, step


def recurrent(kind, **options):
    net = kind(8, 8, **options)
    return net, lambda new, a, b, c: net(new(a if kind is nn.LSTM else 3, b, 8))


def resnet():
    stem = nn.Sequential(nn.Conv2d(3, 4, 7, 2, 3), nn.BatchNorm2d(4), nn.ReLU(True), nn.MaxPool2d(3, 2, 1))
    head = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(8, 2))
    net = nn.ModuleList([stem, nn.Conv2d(4, 8, 3, 2, 1), nn.Conv2d(4, 8, 1, 2, bias=False), head])

    def step(new, a, b, c):
        x = stem(new(a, 3, b + 8, c + 8))
        return head(net[1](x).add_(net[2](x)))

    return net, step


def unet():
    net = nn.ModuleList([nn.Conv2d(1, 4, 3, padding="same"), nn.GroupNorm(2, 4), nn.ConvTranspose2d(4, 4, 2, 2)])

    def step(new, a, b, c):
        x = F.silu(net[1](net[0](new(a, 1, 4 * b, 4 * c))))
        y = F.max_pool2d(x, 2)
        y = torch.cat([y, net[2](F.dropout2d(F.avg_pool2d(y, 2)))], 1)
        return torch.cat([x, F.interpolate(y, scale_factor=2), F.interpolate(y, x.shape[2:], mode="bilinear")], 1)

    return net, step


def published(name, attention):
    import peft
    import transformers

    options = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 12}
    config = transformers.AutoConfig.for_model(name, vocab_size=9, num_key_value_heads=1, **options)
    kind = transformers.AutoModelForMaskedLM if name == "bert" else transformers.AutoModelForCausalLM
    net = kind.from_config(config, attn_implementation=attention).train()
    if name == "llama":
        net = peft.get_peft_model(net, peft.LoraConfig(r=2, lora_dropout=0.1))

    def step(new, a, b, c):
        tokens = new(a, b, below=9)
        steps = torch.arange(b)
        mask = (tokens > 0)[torch.arange(a)[:, None, None, None], steps] & (steps <= steps[:, None])
        mask = mask if attention == "sdpa" else torch.where(mask, 0.0, -1e9)
        return net(input_ids=tokens, attention_mask=mask, labels=tokens).loss

    return net, step


MODELS = {
    "mlp": mlp,
    "encoder": functools.partial(encoder, 0.0),
    "encoder with dropout": functools.partial(encoder, 0.1),
    "graph network": graph_network,
    "lstm": functools.partial(recurrent, nn.LSTM),
    "deep lstm": functools.partial(recurrent, nn.LSTM, num_layers=2, dropout=0.2, bidirectional=True, batch_first=True),
    "gru": functools.partial(recurrent, nn.GRU, num_layers=2, dropout=0.2, bidirectional=True),
    "rnn": functools.partial(recurrent, nn.RNN),
    "resnet": resnet,
    "unet": unet,
}


def assign(x, y):
    x = x * 2
    x[:, 0] = y[:, -1]
    x[1:, :, 1].mul_(y[:-1, :, 0])
    x[..., x.shape[2] - 1] = 0
    x[0] = y[0, :1]
    return x


def attend(new, a, b, c, **options):
    return F.scaled_dot_product_attention(new(a, 2, b, 4), new(a, 2, c, 4), new(a, 2, c, 4), **options)


def attend_with_weights(new, a, b, c):
    memory = new(c, a, 8)
    weights = new(24, 8), new(24), None, None, False, 0.1, new(8, 8), new(8)
    masks = {"attn_mask": new(b, c, below=9) > 8, "key_padding_mask": new(a, c, below=9) > 8}
    return F.multi_head_attention_forward(new(b, a, 8), memory, memory, 8, 2, *weights, **masks)


def embed_bags(new, a, b, c, **options):
    return F.embedding_bag(new(a, below=5), new(5, 4), new(b, below=1), **options)


CALLS = {
    "matmul": lambda new, a, b, c: [new(a, b, c) @ new(*s) for s in ([c], [c, 4], [a, c, b], [1, c, a], [3, 1, c, 2])],
    "matmul from the left": lambda new, a, b, c: [new(*s) @ new(a, b, c) for s in ([b], [4, b])],
    "linear": lambda new, a, b, c: [F.linear(x, new(4, 8), new(4)) for x in (new(a, 8, b).mT, new(a, b, c, 8))],
    "einsum": lambda new, a, b, c: torch.einsum("bqhd,bkhd->bhqk", new(a, b, 2, 4), new(a, c, 2, 4)),
    "attention": attend,
    "causal attention": functools.partial(attend, is_causal=True, dropout_p=0.1),
    "attention weights": attend_with_weights,
    "assignment": lambda new, a, b, c: assign(new(a + 1, b, c), new(a + 1, b, c)),
    "indexing": lambda new, a, b, c: new(a, b + 3, c)[torch.arange(a), 1::2, None, new(a, below=2)],
    "last items": lambda new, a, b, c: [new(a)[a - 1], new(a, b, c)[a - 1, ..., -c], new(a, b, c)[:, b - 2, None]],
    "chunk": lambda new, a, b, c: [*new(2 * a, b).chunk(2), *new(a, 6).chunk(3, -1), *new(a + b, c).split([a, b])],
    "reshape": lambda new, a, b, c: [new(a, b, c).reshape(c, -1, a), new(a, b, c).mT.flatten(1).unflatten(1, (c, b))],
    "views in place": lambda new, a, b, c: (new(a, b) * 2).unsqueeze_(1).transpose_(0, 2).squeeze_(),
    "moments": lambda new, a, b, c: [f(new(a, b), *d) for f in (torch.mean, torch.var, torch.std) for d in ([], [1])],
    "extremes": lambda new, a, b, c: [new(a, b).max(1), new(a, b).max(), new(a, b).amax(0), new(a, b).topk(2)],
    "scans": lambda new, a, b, c: [new(a, b).cumsum(1), new(a, b).sort(), new(a, b).logsumexp(1)],
    "numbers": lambda new, a, b, c: [new(a) * b, new(a) / (b * c), b - new(a), new(a).clamp(max=b), new(a) * (1 / b)],
    "integers": lambda new, a, b, c: [f(new(a, below=9), b) for f in (torch.floor_divide, torch.remainder, torch.lt)],
    "fills": lambda new, a, b, c: [torch.full([a], b), new(a).masked_fill(new(a) > 0.5, b), new(a).add(1, alpha=2)],
    "scales": lambda new, a, b, c: [new(a) / b**0.5, new(a) * (1 / b**0.5), torch.arange(a) / (a - 1)],
    "norms": lambda new, a, b, c: [F.normalize(new(a, b)), F.rms_norm(new(a, b, 4), [4]), F.layer_norm(new(a, b), [b])],
    "instance norm": lambda new, a, b, c: F.instance_norm(new(a, 4, b, c), weight=new(4), bias=new(4)),
    "cosine": lambda new, a, b, c: F.cosine_similarity(new(a, 1, 4), new(1, b, 4), -1),
    "pad": lambda new, a, b, c: [F.pad(new(a, b, c), (1, 1), mode) for mode in ("constant", "reflect", "replicate")],
    "circular pad": lambda new, a, b, c: F.pad(new(a, b, c), (1, 1), "circular"),
    "conv1d": lambda new, a, b, c: F.conv1d(new(a, b + 2, 4).mT, new(6, 2, 3), groups=2),
    "max_pool1d": lambda new, a, b, c: F.max_pool1d(new(a, 4, b + 3), 2, ceil_mode=True),
    "avg_pool1d": lambda new, a, b, c: F.avg_pool1d(new(a, 4, b + 3), 2),
    "adaptive 1d": lambda new, a, b, c: [f(new(a, 4, b), 1) for f in (F.adaptive_avg_pool1d, F.adaptive_max_pool1d)],
    "adaptive 2d": lambda new, a, b, c: [f(new(a, 4, b, c), 2) for f in (F.adaptive_avg_pool2d, F.adaptive_max_pool2d)],
    "interpolate": lambda new, a, b, c: F.interpolate(new(a, 2, b), scale_factor=1.5, mode="linear"),
    "smoothed loss": lambda new, a, b, c: F.cross_entropy(new(a, b), new(a, below=2), label_smoothing=0.1),
    "soft loss": lambda new, a, b, c: F.cross_entropy(new(a, 4), new(a, 4)),
    "token loss": lambda new, a, b, c: F.cross_entropy(new(a, b, 4).mT, new(a, b, below=4), reduction="none"),
    "pixel loss": lambda new, a, b, c: F.cross_entropy(new(a, 4, b, c), new(a, b, c, below=4)),
    "distances": lambda new, a, b, c: [f(new(a, b), new(a, b)) for f in (F.mse_loss, F.l1_loss, F.smooth_l1_loss)],
    "binary loss": lambda new, a, b, c: F.binary_cross_entropy(new(a, b), new(a, b)),
    "logit loss": lambda new, a, b, c: F.binary_cross_entropy_with_logits(new(a, b), new(a, b)),
    "divergence": lambda new, a, b, c: F.kl_div(new(a, b), new(a, b), reduction="batchmean"),
    "lstm cell": lambda new, a, b, c: torch.lstm_cell(new(a, 3), (new(a, 2), new(a, 2)), new(8, 3), new(8, 2)),
    "gru cell": lambda new, a, b, c: torch.gru_cell(new(a, 3), new(a, 2), new(6, 3), new(6, 2), new(6), new(6)),
    "repeats": lambda new, a, b, c: [new(a, 1).repeat(b, 2, c), new(a, b).repeat_interleave(2, 1), new(a).tile(2)],
    **{f"bag {mode}": functools.partial(embed_bags, mode=mode) for mode in ("sum", "mean", "max")},
    "bag ends": lambda new, a, b, c: F.embedding_bag(
        new(2 * a, below=5), new(5, 4), torch.arange(a + 1) * 2, mode="sum", include_last_offset=True
    ),
    "bag rows": lambda new, a, b, c: F.embedding_bag(new(a, b, below=5), new(5, 4)),
}
