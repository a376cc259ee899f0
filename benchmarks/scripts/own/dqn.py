"""Deep Q-learning on CartPole, with a replay buffer and a target network."""

import copy
import random
from collections import deque

import gymnasium as gym
import numpy as np
import torch
import torch.nn.functional as F
from torch import nn

BATCH = 128


class QNetwork(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 2))

    def forward(self, states):
        return self.layers(states)


@torch.no_grad()
def choose_action(network, state):
    return network(torch.as_tensor(state).unsqueeze(0)).argmax(1).item()


def evaluate(network, steps):
    """Return the reward per episode. The number of steps is fixed, so that a better policy takes no longer."""
    with gym.make("CartPole-v1") as env:
        state, _ = env.reset(seed=1)
        episodes = 1
        for _ in range(steps):
            state, _, terminated, truncated, _ = env.step(choose_action(network, state))
            if terminated or truncated:
                state, _ = env.reset()
                episodes += 1
    return steps / episodes


def train(run):
    evaluations, interval, val_steps = run.scale_length(4, 1100, 1500)
    steps = evaluations * interval
    env = gym.make("CartPole-v1")
    env.action_space.seed(0)
    memory = deque(maxlen=10_000)
    network = QNetwork()
    target_network = copy.deepcopy(network)
    optimizer = torch.optim.Adam(network.parameters(), lr=5e-4, fused=run.fused)
    run.start(network, target_network, optimizer)

    state, _ = env.reset(seed=0)
    for step in range(1 - BATCH, steps + 1):  # learning starts once there is a batch
        epsilon = max(0.05, 1 - 3 * step / steps)
        action = int(env.action_space.sample()) if random.random() < epsilon else choose_action(network, state)
        next_state, reward, terminated, truncated, _ = env.step(action)
        memory.append((state, action, reward, next_state, terminated))
        state = env.reset()[0] if terminated or truncated else next_state
        if step <= 0:
            continue

        columns = zip(*random.sample(memory, BATCH), strict=True)
        states, actions, rewards, next_states, dones = (torch.from_numpy(np.array(column)) for column in columns)
        values = network(states).gather(1, actions.unsqueeze(1)).squeeze(1)
        with torch.no_grad():
            targets = rewards.float() + 0.99 * target_network(next_states).max(1).values * (1 - dones.float())
        loss = F.smooth_l1_loss(values, targets)
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(network.parameters(), 10.0)
        optimizer.step()

        if step % 200 == 0:
            target_network.load_state_dict(network.state_dict())
            print(f"step {step}: loss {loss.item():.4f}, Q {values.mean().item():.2f}")
        if step % interval == 0:
            with run.time_evaluation():
                score = evaluate(network, val_steps)
            print(f"step {step}: return {score:.1f}")
    env.close()
    return {"loss": loss.item(), "return": score}
