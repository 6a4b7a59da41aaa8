"""Fine-tune a pretrained ResNet-18 on the images in data/images/CLASS/."""

import numpy as np
import timm
import torch
from torch.utils.data import DataLoader, Subset
from torchvision.datasets import ImageFolder

from swarmp2p import ClassificationResults, SwarmCallback, partition_indices

model = timm.create_model("resnet18.a1_in1k", pretrained=True, num_classes=10)
optimizer = torch.optim.Adam(model.parameters(), lr=0.001)

images = ImageFolder("data/images", timm.data.create_transform(input_size=48, crop_pct=1.0))
rows = np.random.default_rng(0).permutation(partition_indices(images.targets))
test_rows, train_rows = np.array_split(rows, [len(rows) // 8])
loader = DataLoader(Subset(images, train_rows.tolist()), batch_size=32, shuffle=True, drop_last=True)


def evaluate() -> ClassificationResults:
    inputs, labels = next(iter(DataLoader(Subset(images, test_rows.tolist()), batch_size=len(test_rows))))
    return ClassificationResults(labels, model.eval()(inputs).softmax(dim=1))


with SwarmCallback(model=model, weight=len(train_rows), evaluate=evaluate, classes=images.classes) as callback:
    while not callback.stopped:
        for inputs, labels in loader:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model.train()(inputs), labels).backward()
            optimizer.step()
            callback.on_batch_end()
            if callback.stopped:
                break
