"""The reset of a Keras model's optimizer."""

import keras


def reset_optimizer(model: keras.Model) -> None:
    """Give the optimizer's variables their initial values. The learning rate and its schedule stay as they are."""
    optimizer = getattr(model, "optimizer", None)
    optimizer = getattr(optimizer, "inner_optimizer", optimizer)  # Mixed precision wraps it.
    if optimizer is None or not optimizer.built:
        return
    kept = []
    if not isinstance(optimizer._learning_rate, keras.Variable):
        # The schedule reads the step count, and Keras starts a moving average of the weights only at step 0.
        kept = [optimizer._iterations, *getattr(optimizer, "_model_variables_moving_average", ())]
    learning_rate = optimizer._learning_rate
    optimizer.__dict__["_learning_rate"] = keras.Variable(1.0)  # A user's schedule may not be serializable.
    try:
        config = optimizer.get_config()
    finally:
        optimizer.__dict__["_learning_rate"] = learning_rate
    new = type(optimizer).from_config(config)
    new.build(optimizer._trainable_variables)
    variables = [variable for variable in optimizer.variables if variable is not learning_rate]
    initial = [variable for variable in new.variables if variable is not new._learning_rate]
    for variable, value in zip(variables, initial, strict=True):
        if not any(variable is each for each in kept):
            variable.assign(value)
