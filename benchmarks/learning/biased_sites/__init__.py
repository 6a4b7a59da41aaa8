"""The accuracy of training methods on sites whose data differ."""
