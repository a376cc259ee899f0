"""Generated pictures and sentences with something to learn, drawn from the global generators."""

import random
from pathlib import Path

import numpy as np
from PIL import Image, ImageDraw

SHAPES = {"triangle": 3, "square": 4, "disc": 32}
#: The parts of a clause, each from English to German.
CLAUSE = (
    {"the teacher": "der Lehrer", "my sister": "meine Schwester", "a child": "ein Kind", "our guest": "unser Gast"},
    {"buys": "kauft", "paints": "bemalt", "finds": "findet", "repairs": "repariert", "looks for": "sucht"},
    {"a red": "eine rote", "the old": "die alte", "a very small": "eine sehr kleine", "this": "diese"},
    {"lamp": "Lampe", "clock": "Uhr", "ladder": "Leiter", "door": "Tür", "sewing machine": "Nähmaschine"},
    {"in the garden": "im Garten", "at home": "zu Hause", "after work": "nach der Arbeit", "again": "wieder"},
)


def draw_scene(width: int, height: int, labels: list[int]) -> tuple[Image.Image, Image.Image, list[list[float]]]:
    """Draw a shape for each label on a grainy background; return the picture, its mask and the boxes in YOLO's form."""
    picture = Image.fromarray(np.random.randint(30, 160, (12, 16, 3), np.uint8)).resize((width, height))
    mask, boxes = Image.new("L", picture.size), []
    for label in labels:
        radius = int(random.uniform(0.08, 0.3) * min(width, height))
        x, y = (random.randint(radius, side - radius) for side in picture.size)
        color = tuple(random.randint(170, 235) if i == label else random.randint(20, 170) for i in range(3))
        for canvas, fill in ((picture, color), (mask, 1)):
            ImageDraw.Draw(canvas).regular_polygon((x, y, radius), list(SHAPES.values())[label], fill=fill)
        boxes.append([label, x / width, y / height, 2 * radius / width, 2 * radius / height])
    grain = np.random.randint(0, 20, (height, width, 1), np.uint8)
    return Image.fromarray(np.asarray(picture) + grain), mask, boxes


def draw_labels() -> list[int]:
    return random.choices(range(len(SHAPES)), k=random.randint(1, 6))


def draw_photo_size() -> tuple[int, int]:
    return random.choice(((500, 375), (500, 333), (375, 500), (640, 480), (640, 427)))


def write_photos(folder: str, count: int) -> None:
    """Write JPEG files of varying sizes, with a folder for each class."""
    for i in range(count):
        label = i % len(SHAPES)
        path = Path(folder, list(SHAPES)[label], f"{i}.jpg")
        path.parent.mkdir(parents=True, exist_ok=True)
        draw_scene(*draw_photo_size(), [label] * random.randint(1, 4))[0].save(path, quality=90)


def draw_sentence(median_clauses: float) -> tuple[str, str]:
    """Draw an English sentence of log-normal length, and its translation."""
    count = min(max(round(median_clauses * random.lognormvariate(0, 0.45)), 1), 12)
    clauses = [[random.choice(list(part.items())) for part in CLAUSE] for _ in range(count)]
    english, german = ([" ".join(pair[side] for pair in clause) for clause in clauses] for side in (0, 1))
    return " and ".join(english) + ".", " und ".join(german) + "."
