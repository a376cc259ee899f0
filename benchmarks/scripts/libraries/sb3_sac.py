"""Stable-Baselines3's SAC swings up a pendulum. The loss is the critics'."""

from stable_baselines3 import SAC
from stable_baselines3.common.evaluation import evaluate_policy


def train(run):
    (steps,) = run.scale_length(300)
    model = SAC("MlpPolicy", "Pendulum-v1", verbose=1, seed=0, device="cpu")
    run.start()
    model.learn(total_timesteps=model.learning_starts + steps)
    with run.time_evaluation():
        reward, _ = evaluate_policy(model, model.get_env(), n_eval_episodes=3)
    return {"loss": float(model.logger.name_to_value["train/critic_loss"]), "reward": float(reward)}
