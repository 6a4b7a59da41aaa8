"""Three plants teach a ResNet of timm to tell flaws in made-up pictures of their sheets."""
