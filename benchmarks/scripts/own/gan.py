"""A DCGAN: three backward passes per step, of which two share the fake batch."""

import torch
from torch import nn
from torch.utils.data import DataLoader

from .data import Images, draw_labeled_images

LATENT = 64


def up(inputs, outputs, stride=2, padding=1):
    return nn.ConvTranspose2d(inputs, outputs, 4, stride, padding, bias=False), nn.BatchNorm2d(outputs), nn.ReLU(True)


def down(inputs, outputs):
    return nn.Conv2d(inputs, outputs, 4, 2, 1, bias=False), nn.BatchNorm2d(outputs), nn.LeakyReLU(0.2, True)


class Generator(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(*up(LATENT, 64, stride=1, padding=0), *up(64, 32), *up(32, 16))
        self.head = nn.ConvTranspose2d(16, 1, 4, 2, 1)

    def forward(self, noise):
        return torch.tanh(self.head(self.body(noise)))


class Discriminator(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Conv2d(1, 16, 4, 2, 1), nn.LeakyReLU(0.2, True), *down(16, 32), *down(32, 64))
        self.head = nn.Conv2d(64, 1, 4)

    def forward(self, images):
        return torch.sigmoid(self.head(self.body(images))).view(-1)


def train(run):
    epochs, train_size, sample_size = run.scale_length(4, 3000, 256)
    dataset = Images(*draw_labeled_images(train_size, 1, 32), transform=lambda image: 2 * image - 1)
    loader = DataLoader(dataset, batch_size=64, shuffle=True)
    fixed_noise = torch.randn(sample_size, LATENT, 1, 1)
    generator = Generator()
    discriminator = Discriminator()
    criterion = nn.BCELoss()
    optimizer_g = torch.optim.Adam(generator.parameters(), lr=2e-4, betas=(0.5, 0.999), fused=run.fused)
    optimizer_d = torch.optim.Adam(discriminator.parameters(), lr=2e-4, betas=(0.5, 0.999), fused=run.fused)
    run.start(generator, discriminator, optimizer_g, optimizer_d)

    for epoch in range(epochs):
        generator.train()
        total_d = total_g = 0.0
        for step, (real, _) in enumerate(loader):
            discriminator.zero_grad()
            label = torch.ones(real.size(0))
            output = discriminator(real)
            loss_real = criterion(output, label)
            loss_real.backward()
            real_score = output.mean().item()

            fake = generator(torch.randn(real.size(0), LATENT, 1, 1))
            label.fill_(0)
            loss_fake = criterion(discriminator(fake.detach()), label)
            loss_fake.backward()
            optimizer_d.step()

            generator.zero_grad()
            label.fill_(1)
            output = discriminator(fake)
            loss_g = criterion(output, label)
            loss_g.backward()
            optimizer_g.step()

            total_d += (loss_real + loss_fake).item()
            total_g += loss_g.item()
            if step % 50 == 0:
                print(f"step {step}: D(x) {real_score:.3f}, D(G(z)) {output.mean().item():.3f}")

        generator.eval()
        with run.time_evaluation(), torch.no_grad():
            contrast = torch.cat([generator(noise) for noise in fixed_noise.split(64)]).std().item()
        metrics = {"loss": total_d / len(loader), "generator's loss": total_g / len(loader), "contrast": contrast}
        print(epoch, metrics)
    return metrics
