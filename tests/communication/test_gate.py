"""The gate's transitions, one by one."""

from lightning_slowmo.communication.gate import Action, Gate, GateState, Position


def gossiping(rounds):
    gate = Gate()
    assert gate.halt() is Action.AGREE
    assert all(gate.before_round(call=False) is Action.PROCEED for _ in range(rounds))
    return gate


def test_all_run_up_to_the_furthest_answer_and_agree_after_the_next_step():
    caller, straggler, leader = gates = [gossiping(rounds) for rounds in (3, 1, 5)]
    assert caller.before_round(call=True) is Action.WAIT
    answers = [gate.answer(caller.position) for gate in gates]
    assert answers == [Position(3, 3), Position(3, 3), Position(5, 5)]
    assert leader.before_round(call=False) is Action.WAIT
    assert straggler.before_round(call=False) is Action.PROCEED
    for gate, rounds in zip(gates, (2, 3, 0), strict=True):
        gate.conclude(answers)
        actions = [gate.before_round(call=False) for _ in range(rounds + 1)]
        assert actions == [Action.PROCEED] * rounds + [Action.AGREE]


def test_a_process_at_a_barrier_runs_the_rounds_that_others_have_entered():
    gate = gossiping(1)
    assert gate.halt() is Action.WAIT
    gate.conclude([gate.answer(gate.position), Position(3, 3)])
    assert [gate.halt() for _ in range(3)] == [Action.PROCEED, Action.PROCEED, Action.AGREE]


def test_a_call_that_one_process_takes_for_a_probe_is_void_and_is_made_again():
    caller, other = gossiping(2), gossiping(2)
    assert caller.halt() is Action.WAIT
    answers = [caller.answer(caller.position), other.answer(None)]
    for gate in (caller, other):
        gate.conclude(answers)
        assert gate.state is GateState.GOSSIPING
    assert caller.calling
    assert other.before_round(call=False) is Action.PROCEED
