"""Two sites fine-tune a pretrained ResNet in the sandbox."""
