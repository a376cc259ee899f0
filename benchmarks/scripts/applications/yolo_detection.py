"""Ultralytics trains YOLO nano from scratch on JPEG files, 8 of 320 pixels at a time. It leaves one core unused."""

import shutil
from pathlib import Path

import _application as app
from _data import SHAPES, draw_labels, draw_photo_size, draw_scene
from matplotlib.font_manager import findfont
from ultralytics import YOLO, settings
from ultralytics.utils import USER_CONFIG_DIR


def write_split(name: str, count: int) -> None:
    for kind in ("images", "labels"):
        Path(kind, name).mkdir(parents=True)
    for i in range(count):
        picture, _, boxes = draw_scene(*draw_photo_size(), draw_labels())
        picture.save(f"images/{name}/{i}.jpg", quality=90)
        Path(f"labels/{name}/{i}.txt").write_text("\n".join(" ".join(map(str, box)) for box in boxes))


def train(length: float) -> float:
    epochs, size = app.scale(length, 2, 120, least=16)
    settings.update({name: False for name, value in settings.items() if value is True})  # analytics and loggers
    shutil.copy(findfont("DejaVu Sans"), USER_CONFIG_DIR / "Arial.ttf")  # or it is downloaded
    write_split("train", size)
    write_split("val", size // 8)
    Path("shapes.yaml").write_text(f"path: {Path.cwd()}\ntrain: images/train\nval: images/val\nnames: {list(SHAPES)}")
    model = YOLO("yolo26n.yaml")
    with app.time_training():
        model.train(
            data="shapes.yaml", epochs=epochs, imgsz=320, batch=8, device="cpu", project=str(Path.cwd() / "runs")
        )
    return model.trainer.loss.item()


if __name__ == "__main__":
    app.run(train)
