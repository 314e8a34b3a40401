"""The state machine that lets gossiping workers run ahead of each other, and still meet in one control all-gather.

A gossip round involves only peers, so workers are at different rounds. One that needs all others, for a barrier or a
request, makes a *call*. Every process answers with a position that it promises not to pass until the call has ended.
The furthest answer is the *limit*: all workers run the rounds up to it, and then join the control all-gather.

* In ``GOSSIPING``, the training thread runs steps and rounds, and a caller waits. A process answers a call with its
  position, or the caller's if that is further, which leads to ``PROMISED``.
* In ``PROMISED``, the thread runs up to that answer. Once all have answered, the state is ``LIMITED``.
* In ``LIMITED``, it runs up to the limit; at a barrier, it runs those rounds without steps. The control all-gather then
  leads to ``GOSSIPING``, or to ``AGREEING`` if it leaves work.
* In ``AGREEING``, every sync starts with a control all-gather, until no worker waits at a barrier and no change is
  pending.
"""

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple


class Position(NamedTuple):
    """The optimizer steps and gossip rounds that a process has entered since the last control all-gather."""

    steps: int = 0
    rounds: int = 0


def furthest(*positions: Position) -> Position:
    """Return the position that has reached all of these."""
    return Position(max(each.steps for each in positions), max(each.rounds for each in positions))


class GateState(Enum):
    """How far a process may run without the others."""

    AGREEING = auto()
    """Every sync starts with a control all-gather."""

    GOSSIPING = auto()
    """Steps and rounds need no control message."""

    PROMISED = auto()
    """The process has answered a call, and waits for the other answers before it passes its own."""

    LIMITED = auto()
    """The limit is known. The control all-gather follows the first step or round beyond it."""


class Action(Enum):
    """What a process does next."""

    PROCEED = auto()
    """Continue without a control message: to the next step, or with a gossip round."""

    WAIT = auto()
    """Wait until a call has ended, and ask again."""

    AGREE = auto()
    """Join the control all-gather."""


class Gate:
    """One process's state. Its training thread asks for actions, and another thread answers calls, under one lock.

    Attributes:
        state: how far the process may run.
        position: how far it has run.
        calling: whether it waits for a call to end, which must be made unless another process has made it.
    """

    def __init__(self) -> None:
        self.state, self.position, self.calling = GateState.AGREEING, Position(), False
        self._bound = Position()  # the promise, and then the limit

    # The training thread ----------------------------------------------------------------------------------------------

    def after_step(self, call: bool) -> Action:
        """Return the action after a step without a round. AGREE means that :meth:`halt` decides from here on.

        Args:
            call: whether this process needs a control all-gather.
        """
        if self.state is GateState.AGREEING:
            return Action.PROCEED
        return self._advance(Position(self.position.steps + 1, self.position.rounds), call, is_round=False)

    def before_round(self, call: bool) -> Action:
        """Return the action after a step that a round follows; ``call`` is as for :meth:`after_step`."""
        if self.state is GateState.AGREEING:
            return self._agree()
        action = self._advance(Position(self.position.steps + 1, self.position.rounds + 1), call, is_round=True)
        return self._agree() if action is Action.AGREE else action

    def halt(self) -> Action:
        """Return the action of a process that takes no step before the control all-gather, as at a barrier.

        PROCEED means a round that another worker has entered, and in which this one must take part first.
        """
        if self.state in (GateState.GOSSIPING, GateState.PROMISED):
            self.calling = True
            return Action.WAIT
        if self.state is GateState.LIMITED and self.position.rounds < self._bound.rounds:
            self.position = Position(self.position.steps, self.position.rounds + 1)
            return Action.PROCEED
        return self._agree()

    def keep_agreeing(self) -> None:
        """Start the next sync with a control all-gather, too. All processes conclude this from the same one."""
        self.state = GateState.AGREEING

    def _advance(self, target: Position, call: bool, is_round: bool) -> Action:
        beyond = target.rounds > self._bound.rounds if is_round else target.steps > self._bound.steps
        if self.state is GateState.LIMITED:
            if beyond:
                return Action.AGREE
        elif call or (beyond and self.state is GateState.PROMISED):
            self.calling = True
            return Action.WAIT
        self.position = target
        return Action.PROCEED

    def _agree(self) -> Action:
        """Start again before the all-gather, because a process that has read it may make the next call at once."""
        self.state, self.position = GateState.GOSSIPING, Position()
        return Action.AGREE

    # The thread that answers calls ------------------------------------------------------------------------------------

    def answer(self, caller: Position | None) -> Position | None:
        """Return the position that this process promises not to pass, or None if it makes no promise.

        Args:
            caller: the caller's position, up to which a straggler may continue. None is for a probe, which only tests
                that all processes are alive.
        """
        if caller is None or self.state is not GateState.GOSSIPING:
            return None
        self.state, self._bound = GateState.PROMISED, furthest(self.position, caller)
        return self._bound

    def conclude(self, answers: Sequence[Position | None]) -> None:
        """Take the limit from the answers of all processes. If one has made no promise, the call is void."""
        if self.state is not GateState.PROMISED:
            return
        promises = [answer for answer in answers if answer is not None]
        if len(promises) == len(answers):
            self.state, self._bound, self.calling = GateState.LIMITED, furthest(*promises), False
        else:
            self.state = GateState.GOSSIPING
