"""Diffusers trains a UNet2DModel to predict the noise of DDPM, on 16 pictures of 32 pixels at a time.

The blocks are the default ones but narrower: at the default widths a CPU takes only a few steps in a minute.
"""

import _application as app
import torch
from _data import draw_labels, draw_scene
from diffusers import DDPMScheduler, UNet2DModel
from diffusers.optimization import get_cosine_schedule_with_warmup
from torch.utils.data import DataLoader
from torchvision.transforms.functional import to_tensor


def train(length: float) -> float:
    epochs, size = app.scale(length, 3, 160)
    pictures = [2 * to_tensor(draw_scene(32, 32, draw_labels())[0]) - 1 for _ in range(size)]
    loader = DataLoader(pictures, batch_size=16, shuffle=True)
    model = UNet2DModel(sample_size=32, block_out_channels=(64, 128, 128, 256))
    diffusion = DDPMScheduler()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    steps = epochs * len(loader)
    scheduler = get_cosine_schedule_with_warmup(optimizer, steps // 10, steps)
    with app.time_training():
        for epoch in range(epochs):
            for clean in loader:
                noise = torch.randn_like(clean)
                times = torch.randint(diffusion.config.num_train_timesteps, (len(clean),))
                predicted = model(diffusion.add_noise(clean, noise, times), times).sample
                loss = torch.nn.functional.mse_loss(predicted, noise)
                loss.backward()
                torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
                print(f"epoch {epoch}: loss {loss.item():.4f}")
    return loss.item()


if __name__ == "__main__":
    app.run(train)
