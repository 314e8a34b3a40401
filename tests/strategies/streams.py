"""Loaders without a length, and loaders with a state."""

from torch.utils.data import IterableDataset


class Stream(IterableDataset):
    def __init__(self, batches):
        self.batches = batches

    def __iter__(self):
        yield from self.batches


class StatefulStream:
    """A loader that continues at the position in its state."""

    def __init__(self, batches):
        self.batches, self.position = batches, 0

    def __iter__(self):
        while self.position < len(self.batches):
            self.position += 1
            yield self.batches[self.position - 1]
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class StatefulList(StatefulStream):
    def __len__(self):
        return len(self.batches)
