"""AlexNet in the version of "one weird trick": ``features`` has few parameters and most of the work, ``classifier`` the
reverse.

    features     conv 11×11/4 → 64 · pool · conv 5×5 → 192 · pool · conv 3×3 → 384 → 256 → 256 · pool     2,469,696
    classifier   linear 9216 → 4096 → 4096 → 1000                                                        58,631,144

ReLU follows each layer but the last. Pools take the maximum of 3×3 pixels with stride 2. The parameter counts are for
224×224 pixels in three colors. The model shows why its two halves are best split in different ways.
"""

from collections import OrderedDict

from torch import nn

from manyhands._internal.number_checks import check_integer, is_positive
from manyhands._internal.registry import Reference
from manyhands.errors import BadInput
from manyhands.tasks.models.architectures.input_shape import check_sample_shape

_CHANNELS = (64, 192, 384, 256, 256)
_HIDDEN_SIZE = 4096


def alexnet(
    inputs: tuple[int, ...], classes: int, *, scale: float = 1.0, stride: int = 4, dropout: float = 0.0
) -> nn.Sequential:
    """Build AlexNet, ``(n, channels, height, width) → (n, classes)``; 61,100,840 parameters for ``(3, 224, 224)`` and
    1000 classes.

    - ``scale`` multiplies the numbers of channels and hidden neurons; 0.125 gives 0.3 million parameters for 64×64
      pixels and 10 classes.
    - ``stride`` is that of the first convolution. With 4, images need at least 63×63 pixels, with 1 at least 21×21.
    - ``dropout`` comes before both hidden dense layers. It is 0.5 in the paper, and 0 by default so that P workers
      equal one.

    Returns a `nn.Sequential` of two others: ``features`` (the convolutions) and ``classifier`` (the dense layers).
    """
    shape = check_sample_shape("alexnet", inputs)
    check_integer("model alexnet: classes", classes)
    check_integer("model alexnet: stride", stride)
    if not is_positive(scale):
        raise BadInput(f"model alexnet: scale={scale!r}; it must be a positive number, e.g. 0.125.")
    if type(dropout) not in (int, float) or not 0 <= dropout < 1:
        raise BadInput(f"model alexnet: dropout={dropout!r}; it must be a number from 0 to below 1.")
    if len(shape) != 3 or min(shape[1:]) < _compute_min_input_size(stride):
        raise BadInput(
            f"model alexnet: inputs={shape} does not fit; with stride={stride} it takes images (channels, height, "
            f"width) of at least {_compute_min_input_size(stride)}×{_compute_min_input_size(stride)} pixels, with "
            f"stride=1 from {_compute_min_input_size(1)}×"
            f'{_compute_min_input_size(1)}. E.g. --data "synthetic(inputs=(3, 64, 64))"; smaller images suit cnn.'
        )
    channels, height, width = shape
    hidden, *maps = (max(1, round(scale * n)) for n in (_HIDDEN_SIZE, *_CHANNELS))
    pixels = _compute_output_size(height, stride) * _compute_output_size(width, stride)
    features = OrderedDict[str, nn.Module](
        conv1=nn.Conv2d(channels, maps[0], 11, stride=stride, padding=2),
        relu1=nn.ReLU(),
        pool1=nn.MaxPool2d(3, 2),
        conv2=nn.Conv2d(maps[0], maps[1], 5, padding=2),
        relu2=nn.ReLU(),
        pool2=nn.MaxPool2d(3, 2),
        conv3=nn.Conv2d(maps[1], maps[2], 3, padding=1),
        relu3=nn.ReLU(),
        conv4=nn.Conv2d(maps[2], maps[3], 3, padding=1),
        relu4=nn.ReLU(),
        conv5=nn.Conv2d(maps[3], maps[4], 3, padding=1),
        relu5=nn.ReLU(),
        pool5=nn.MaxPool2d(3, 2),
    )
    classifier = OrderedDict[str, nn.Module](
        flatten=nn.Flatten(),
        dropout1=nn.Dropout(dropout),
        hidden1=nn.Linear(maps[4] * pixels, hidden),
        relu1=nn.ReLU(),
        dropout2=nn.Dropout(dropout),
        hidden2=nn.Linear(hidden, hidden),
        relu2=nn.ReLU(),
        output=nn.Linear(hidden, classes),
    )
    model = nn.Sequential(OrderedDict(features=nn.Sequential(features), classifier=nn.Sequential(classifier)))
    _init_weights_(model)
    return model


vars(alexnet)["data"] = "synthetic(inputs=(3, 64, 64), samples=200)"  # a data set that suits it
vars(alexnet)["paper"] = Reference(
    "A. Krizhevsky",
    "One weird trick for parallelizing convolutional neural networks",
    2014,
    "arXiv:1404.5997",
)


def _init_weights_(model: nn.Module) -> None:
    """Draw weights with variance 2 / inputs (He et al. 2015, arXiv:1502.01852, equation 10).

    Torch's default is a sixth of that, and after eight such layers no difference between images would be left. The
    output layer's deviation is 0.01, as in the paper of 2012: max pooling makes all other activations grow, and the
    loss would start far above log(classes).
    """
    for module in model.modules():
        if isinstance(module, nn.Conv2d | nn.Linear):
            nn.init.kaiming_normal_(module.weight, nonlinearity="relu")
            nn.init.zeros_(module.bias)  # type: ignore[arg-type]
    nn.init.normal_(model.get_submodule("classifier.output").get_parameter("weight"), std=0.01)


def _compute_output_size(side: int, stride: int) -> int:
    """Return the side length after AlexNet's convolutions and pools; below 1 if the image is too small."""
    side = (side + 4 - 11) // stride + 1
    for _ in range(3):
        side = (side - 3) // 2 + 1
    return side


def _compute_min_input_size(stride: int) -> int:
    """Return the smallest image side length for which AlexNet's convolutions and pools output at least one pixel."""
    return 14 * stride + 7
