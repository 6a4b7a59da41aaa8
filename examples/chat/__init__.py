"""Three help desks teach a small language model their answers, by LoRA adapters and one chat template."""
