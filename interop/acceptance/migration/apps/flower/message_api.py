"""The test app in Flower's Message API."""

import json

import task
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp import strategy as strategies

client, server = ClientApp(), ServerApp()


@client.train()
def train(message, context):
    model, config = message.content["arrays"].to_numpy_ndarrays(), message.content["config"]
    model, samples = task.train(model, config["rate"], config["server-round"], context)
    content = RecordDict({"arrays": ArrayRecord(model), "metrics": MetricRecord({"num-examples": samples})})
    return Message(content, reply_to=message)


@client.evaluate()
def evaluate(message, context):
    model, config = message.content["arrays"].to_numpy_ndarrays(), message.content["config"]
    loss, samples = task.evaluate(model, config["server-round"], context)
    return Message(
        RecordDict({"metrics": MetricRecord({"eval_loss": loss, "num-examples": samples})}), reply_to=message
    )


@server.main()
def main(grid, context):
    class Decaying(getattr(strategies, context.run_config["strategy"])):
        def configure_train(self, server_round, arrays, config, grid):
            config["rate"] *= 0.8  # The schedule is right only if each round is configured exactly once.
            return super().configure_train(server_round, arrays, config, grid)

        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            task.save(f"logged-{server_round}", arrays.to_numpy_ndarrays())
            return arrays, metrics

    result = Decaying(**json.loads(context.run_config["options"])).start(
        grid,
        ArrayRecord(task.initial_model()),
        num_rounds=context.run_config["rounds"],
        train_config=ConfigRecord({"rate": 0.3 / len([*grid.get_node_ids()])}),
        evaluate_fn=lambda round_, arrays: task.save(round_, arrays.to_numpy_ndarrays()),
    )
    task.save("final", result.arrays.to_numpy_ndarrays())
