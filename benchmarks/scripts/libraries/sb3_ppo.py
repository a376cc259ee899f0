"""Stable-Baselines3's PPO balances a pole."""

from stable_baselines3 import PPO
from stable_baselines3.common.evaluation import evaluate_policy


def train(run):
    (steps,) = run.scale_length(3 * 2048)  # PPO rounds up to whole rollouts of 2048
    model = PPO("MlpPolicy", "CartPole-v1", verbose=1, seed=0, device="cpu")
    run.start()
    model.learn(total_timesteps=steps)
    with run.time_evaluation():
        reward, _ = evaluate_policy(model, model.get_env(), n_eval_episodes=3)
    return {"loss": float(model.logger.name_to_value["train/loss"]), "reward": float(reward)}
