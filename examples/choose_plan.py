"""Search for the fastest plan on this machine, then train with it.

    python choose_plan.py

The search runs each candidate briefly and leaves the model untrained. Which plan wins depends on the machine; for a
model this small it may well be one worker.
"""

import manyhands as mh


def main():
    task = mh.Task(model="perceptron(hidden=512)", data="digits", optimizer="adam(lr=0.01)", batch_size=128, epochs=20)

    # Without these lists the search also tries more workers, other strategies, compression and partitioned models.
    ranking = mh.search(
        task, workers=[1, 2], strategies=["synchronous"], compressors=["none"], meshes=["data"], seconds=15
    )
    print("workers  threads  micro-batches  engine  epoch, ms")
    for entry in ranking.ranked:
        plan = entry.plan
        print(
            f"{plan.workers:7}  {plan.threads:7}  {plan.micro_batches:13}  {plan.engine:6}  {entry.epoch_s * 1e3:9.1f}"
        )

    best = ranking.choice.plan
    print(f"chosen: workers={best.workers}, threads={best.threads}, engine={best.engine}")
    print(f"other plans within its error bar: {len(ranking.ties)}")
    result = mh.train(task, best, progress=False)
    print(f"test accuracy {result.summary.test_accuracy:.3f}")


if __name__ == "__main__":
    main()
