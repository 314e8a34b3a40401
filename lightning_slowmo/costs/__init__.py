"""Times, bytes and their units, without torch: the cost model of ``slowmo-plan``, and the choice of a period."""
