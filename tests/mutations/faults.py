"""The faults, each with the test that catches it."""

from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]

PARITY = "tests/benchmarks/test_parity.py::test_a_quick_comparison_agrees_and_repeats_its_stored_row"
BESIDE_FAIRSCALE = f"{PARITY}[fairscale_slowmo_sgp]"
BESIDE_FAIRSEQ = f"{PARITY}[fairseq_slowmo]"


class Fault(NamedTuple):
    """A piece of a file, what replaces it, and a test that then fails."""

    file: str
    correct: str
    faulty: str
    caught_by: str

    def plant(self, repository: Path) -> None:
        """Change the file in a copy of the repository."""
        source = (repository / self.file).read_text(encoding="utf-8")
        if source.count(self.correct) != 1:
            raise ValueError(f"{self.file} must contain {self.correct!r} once: adapt tests/mutations/faults.py.")
        (repository / self.file).write_text(source.replace(self.correct, self.faulty), encoding="utf-8")


FAULTS = {
    "slowmo_ignores_slow_lr": Fault(
        "lightning_slowmo/algorithms/slowmo.py",
        "alpha=-alpha * gamma)",
        "alpha=-gamma)",
        "tests/algorithms/test_slowmo.py::test_slowmo_follows_the_papers_algorithm",
    ),
    "bmuf_has_another_default_momentum": Fault(
        "lightning_slowmo/algorithms/bmuf.py",
        "return 1 - 1 / self.n if",
        "return 1 / self.n if",
        "tests/algorithms/test_all_identities.py::test_the_default_block_momentum_is_one_minus_one_over_n",
    ),
    "diloco_loses_nesterov": Fault(
        "lightning_slowmo/algorithms/diloco.py",
        "nesterov=bool(mu)",
        "nesterov=False",
        "tests/runtime/test_outer_loop.py::test_every_algorithm_follows_the_reference",
    ),
    "push_sum_ignores_the_senders_weights": Fault(
        "lightning_slowmo/algorithms/gossip.py",
        "{j: p_ij * self.w[j] for j, p_ij in sources}",
        "{j: p_ij for j, p_ij in sources}",
        "tests/algorithms/test_gossip.py::test_models_weights_and_consensus_follow_the_papers_listing",
    ),
    "squarm_triggers_on_the_norm_instead_of_its_square": Fault(
        "lightning_slowmo/algorithms/squarm.py",
        ".norm() / eta) ** 2",
        ".norm() / eta)",
        "tests/algorithms/test_all_compressed.py::test_squarm_follows_the_papers_listing",
    ),
    "apmsqueeze_floors_v_without_the_square": Fault(
        "lightning_slowmo/algorithms/apmsqueeze.py",
        "v_p.mean() * floor**2",
        "v_p.mean() * floor",
        "tests/algorithms/test_apmsqueeze.py::"
        "test_the_floor_bounds_the_root_of_the_second_moment_by_a_share_of_the_tensors",
    ),
    "lean_damps_steady_momenta_too": Fault(
        "lightning_slowmo/algorithms/lean/damping.py",
        "1 - opposition.square_() * unsteady",
        "1 - opposition.square_()",
        "tests/algorithms/lean/test_loop.py::test_lean_matches_the_numpy_reference",
    ),
    "quantized_workers_share_their_rounding_noise": Fault(
        "lightning_slowmo/quantized/all_reduce.py",
        "zip(words, (worker, -1), strict=True)",
        "zip(words, (0, -1), strict=True)",
        "tests/algorithms/test_quantized.py::test_every_worker_gets_the_bits_of_the_reference",
    ),
    "quantized_feeds_back_the_error_of_a_spike": Fault(
        "lightning_slowmo/quantized/kernels/groups.py",
        "(corrected.abs() > STALE * gap) | (x == 0)",
        "x == 0",
        "tests/algorithms/test_quantized.py::test_the_step_after_a_spike_has_less_than_twice_the_usual_error",
    ),
    "quantized_feeds_errors_back_to_pruned_weights": Fault(
        "lightning_slowmo/quantized/kernels/groups.py",
        " | (x == 0)",
        "",
        "tests/algorithms/test_quantized.py::test_under_error_feedback_a_masked_gradient_stays_zero",
    ),
    "quantized_keeps_residuals_that_a_resume_loses": Fault(
        "lightning_slowmo/quantized/all_reduce.py",
        "self._passes > passes_before_rebuild",
        "True",
        "tests/quantized/test_saved_state_feedback.py::test_a_resume_is_exact",
    ),
    "quantized_trusts_a_subclass_with_a_step_of_its_own": Fault(
        "lightning_slowmo/quantized/precision.py",
        " and unwrap(kind.step) is step",
        "",
        "tests/quantized/test_precision.py::test_only_known_steps_are_elementwise_also_within_wrappers",
    ),
    "quantized_fsdp_predicts_from_passes_before_a_save": Fault(
        "lightning_slowmo/quantized/fsdp_hook.py",
        "if self._restarted and choose_precision(",
        "if False and choose_precision(",
        "tests/quantized/test_saved_state_feedback.py::test_a_resume_is_exact",
    ),
    "error_feedback_loses_a_residual_when_its_owner_changes": Fault(
        "lightning_slowmo/runtime/all_reduce/residuals.py",
        ".add(residual, runtime.workers.size)",
        ".add(residual, 1)",
        "tests/runtime/all_reduce/test_residuals.py::test_the_residual_of_a_range_survives_a_change_of_its_owner",
    ),
    "a_step_does_not_apply_the_due_outer_step": Fault(
        "lightning_slowmo/engine/engine.py",
        "            self.replica.apply_outer_step(self.runtimes[each])\n",
        "            pass\n",
        "tests/engine/test_engine.py::test_a_deferred_outer_step_is_applied_before_a_second_step_of_the_same_batch",
    ),
    "training_continues_from_the_average_after_validation": Fault(
        "lightning_slowmo/engine/averaged_model.py",
        "if t not in edited and t not in frozen:",
        "if t in edited:",
        "tests/engine/test_averaged_model.py::"
        "test_a_validation_between_syncs_is_quantized_and_does_not_change_training",
    ),
    "batch_norm_updates_during_an_all_reduce_are_lost": Fault(
        "lightning_slowmo/engine/tensors/buffers.py",
        "result = mean + (now - sent)",
        "result = mean + 0 * (now - sent)",
        "tests/engine/monitors/test_guard.py::"
        "test_statistics_keep_the_updates_that_they_get_while_their_average_is_in_flight",
    ),
    "workers_start_from_different_weights": Fault(
        "lightning_slowmo/engine/engine.py",
        "broadcast_if_different(replica.workers, [p for runtime in new for p in runtime.trained_parameters()])",
        "pass",
        "tests/engine/test_engine.py::test_workers_with_different_initial_weights_start_from_those_of_worker_0",
    ),
    "the_guard_misses_different_global_parameters": Fault(
        "lightning_slowmo/engine/monitors/guard.py",
        "max(values), rel_tol=1e-6)",
        "max(values), rel_tol=1e-1)",
        "tests/engine/monitors/test_guard.py::test_global_parameters_that_differ_between_workers_are_repaired",
    ),
    "models_of_different_dtypes_are_not_refused": Fault(
        "lightning_slowmo/strategies/trainer.py",
        'f"{list(t.shape)} {t.dtype}" for name, t in tensors.items()}',
        'f"{list(t.shape)}" for name, t in tensors.items()}',
        "tests/strategies/test_trainer_settings.py::"
        "test_settings_that_differ_between_ranks_are_one_error_on_all_before_training",
    ),
    "quantized_repeats_its_noise_after_a_resume": Fault(
        "lightning_slowmo/strategies/quantized.py",
        "max(self._hook.passes, self._trainer.global_step * PASSES_PER_STEP)",
        "self._hook.passes",
        "tests/test_end_to_end.py::test_a_resumed_fit_ends_with_the_weights_of_the_whole_one[quantized]",
    ),
    "tiles_have_no_random_signs": Fault(
        "lightning_slowmo/quantized/kernels/tiles.py",
        "rows + 128 * (",
        "rows + 0 * (",
        "tests/quantized/kernels/test_tiles.py::test_the_error_of_the_mean_falls_as_one_over_the_number_of_roundings",
    ),
    "quantized_pieces_restart_their_groups": Fault(
        "lightning_slowmo/quantized/spans.py",
        "else group + taken // GROUP",
        "else group",
        "lightning_slowmo/quantized/spans.py::lightning_slowmo.quantized.spans.cut",
    ),
    "fsdp_sums_unsharded_gradients_within_a_node": Fault(
        "lightning_slowmo/quantized/fsdp_buckets.py",
        "self._flat.div_(self.data_parallel.size())",
        "self._flat",
        "tests/strategies/test_quantized_fsdp.py::test_gradients_are_those_of_exact_hsdp_up_to_the_rounding[unsharded]",
    ),
    "a_loss_scaler_steps_after_an_overflow": Fault(
        "lightning_slowmo/strategies/adapters/loss_scaling.py",
        "overflowed = bool(self._found_inf)",
        "overflowed = False",
        "tests/strategies/adapters/test_loss_scaling.py::"
        "test_local_steps_counts_a_skipped_step_and_takes_the_steps_of_the_scaler",
    ),
    "plain_kernels_round_the_scale_down": Fault(
        "lightning_slowmo/quantized/kernels/groups.py",
        "bits.add_(0xFFFF).bitwise_and_",
        "bits.bitwise_and_",
        "tests/quantized/kernels/test_groups.py::"
        "test_several_tensors_are_rounded_as_by_the_reference_into_messages_that_are_not_adjacent",
    ),
    "fused_kernels_drop_the_last_workers_message": Fault(
        "lightning_slowmo/quantized/kernels/group_loops.py",
        "for message in range(messages):",
        "for message in range(min(messages, 2)):",
        "tests/quantized/kernels/test_groups.py::test_the_average_is_the_rounded_mean_of_the_messages",
    ),
    "triton_truncates_to_bfloat16": Fault(
        "lightning_slowmo/quantized/kernels/triton_groups.py",
        "(bits + 0x7FFF + ((bits >> 16) & 1)) >> 16",
        "bits >> 16",
        "tests/gpu/test_triton_kernels.py::"
        "test_random_pieces_have_the_bytes_of_the_plain_kernels_and_leave_their_guards",
    ),
    "a_resume_loses_the_per_worker_state": Fault(
        "lightning_slowmo/checkpoints/checkpoint.py",
        '        engine.load_state(local["state"])\n',
        "",
        "tests/test_end_to_end.py::test_a_resumed_fit_ends_with_the_weights_of_the_whole_one[lean]",
    ),
    "a_resume_accepts_the_files_of_another_checkpoint": Fault(
        "lightning_slowmo/checkpoints/checkpoint.py",
        'problem = "" if local["name"] == shared["name"] else "belongs to another checkpoint"',
        'problem = ""',
        "tests/checkpoints/test_checkpoint.py::"
        "test_a_missing_per_worker_file_resumes_from_the_averaged_model_with_a_warning",
    ),
    "a_resume_loses_the_push_sum_weights": Fault(
        "lightning_slowmo/algorithms/gossip.py",
        '        self.w = np.array(saved.get("w", self.w))\n',
        "",
        "tests/algorithms/test_gossip.py::test_a_run_resumes_bit_exactly_with_messages_in_flight",
    ),
    "a_deleted_checkpoint_leaves_files_of_higher_ranks": Fault(
        "lightning_slowmo/checkpoints/worker_files.py",
        "int(number[1]) % processes == rank",
        "int(number[1]) == rank",
        "tests/checkpoints/test_tracker.py::test_fewer_processes_remove_the_files_of_all_that_saved_a_checkpoint",
    ),
    "the_learning_rate_drops_a_step_late": Fault(
        "recipes/training/schedules.py",
        "step >= drop * total_steps",
        "step > drop * total_steps",
        "tests/recipes/training/test_schedules.py::test_a_schedule_has_the_same_rates_however_the_length_is_given",
    ),
    "intervals_have_90_percent": Fault(
        "recipes/report/intervals.py",
        "student.ppf(0.975,",
        "student.ppf(0.95,",
        "tests/recipes/report/test_main.py::test_runs_that_differ_in_the_seed_alone_are_one_row",
    ),
    "wandb_summaries_lack_the_cost": Fault(
        "recipes/tracking/wandb_runs.py",
        "record.metrics | cost | data",
        "record.metrics | data",
        "tests/test_end_to_end.py::test_the_readmes_sweep_logs_to_wandb_and_ends_in_a_report",
    ),
    "evaluation_reports_one_ranks_metrics": Fault(
        "recipes/images/module.py",
        "on_epoch=True, sync_dist=True,",
        "on_epoch=True, sync_dist=False,",
        "tests/recipes/test_evaluate.py::test_ranks_with_unequal_shares_of_the_test_set_record_the_exact_mean",
    ),
    "an_experiment_has_another_slow_momentum": Fault(
        "conf/experiment/cifar10/slowmo_sgp.yaml",
        "slow_momentum: 0.6",
        "slow_momentum: 0.5",
        BESIDE_FAIRSCALE,
    ),
    "an_experiment_has_another_warm_up": Fault(
        "conf/experiment/wmt16/_base.yaml",
        "warmup_steps: 4000",
        "warmup_steps: 4400",
        BESIDE_FAIRSEQ,
    ),
    "a_model_has_another_label_smoothing": Fault(
        "conf/model/transformer_big.yaml",
        "label_smoothing: 0.1",
        "label_smoothing: 0.2",
        BESIDE_FAIRSEQ,
    ),
    "gossip_sends_against_the_graph": Fault(
        "lightning_slowmo/topology.py",
        "[(i - j) % n == hop for hop in _powers(n)]",
        "[(j - i) % n == hop for hop in _powers(n)]",
        BESIDE_FAIRSCALE,
    ),
    "slow_momentum_ignores_a_change_of_the_rate": Fault(
        "lightning_slowmo/algorithms/slowmo.py",
        'group["momentum"], group["inner_lr"]',
        'group["momentum"], 1.0',
        BESIDE_FAIRSCALE,
    ),
    # The code that prevents hangs and lost work. Each fault breaks a guarantee of a docstring or of the manual.
    "a_failed_answering_thread_wakes_nobody": Fault(
        "lightning_slowmo/communication/calls.py",
        "                self._failure = str(error.__cause__ or error)\n                self.lock.notify_all()\n",
        "                self._failure = str(error.__cause__ or error)\n",
        "tests/communication/test_calls.py::test_a_caller_learns_of_a_lost_peer_without_waiting_for_its_timeout",
    ),
    "a_checksum_ignores_the_order_of_elements": Fault(
        "lightning_slowmo/communication/checksums.py",
        "return words @ multipliers if",
        "return words.sum(-1) if",
        "tests/engine/test_averaged_model.py::"
        "test_a_checksum_depends_on_the_order_of_elements_and_not_on_the_memory_layout",
    ),
    "large_finite_weights_count_as_diverged": Fault(
        "lightning_slowmo/communication/checksums.py",
        "wait = _launch_norm_list(tensors, 1)",
        "wait = _launch_norm_list(tensors, 2)",
        "tests/engine/test_engine_overhead.py::test_a_value_whose_square_overflows_is_finite[1e+30-True-dtype0]",
    ),
    "a_timed_barrier_gives_ranks_different_answers": Fault(
        "lightning_slowmo/communication/control_plane.py",
        'return self._compare_and_set(name, "", "all" if arrived >= self.processes else "some") == "all"',
        "return arrived >= self.processes",
        "tests/strategies/fit/test_stopping.py::test_a_timed_barrier_gives_the_same_answer_to_a_straggler",
    ),
    "a_call_sets_a_limit_without_all_promises": Fault(
        "lightning_slowmo/communication/gate.py",
        "if len(promises) == len(answers):",
        "if promises:",
        "tests/communication/test_gate.py::test_a_call_that_one_process_takes_for_a_probe_is_void_and_is_made_again",
    ),
    "the_rank_with_most_files_stands_for_all": Fault(
        "lightning_slowmo/communication/sockets.py",
        "min(spare)",
        "max(spare)",
        "tests/communication/test_sockets.py::"
        "test_a_low_soft_limit_on_files_is_raised_and_a_low_hard_limit_is_an_error_on_all_ranks",
    ),
    "a_lane_continues_after_a_failed_job": Fault(
        "lightning_slowmo/communication/transfer.py",
        "            error = job.error\n",
        "",
        "tests/communication/test_transfer.py::test_after_a_failed_job_a_lane_runs_no_other_and_repeats_the_error",
    ),
    "a_long_wait_is_explained_again_and_again": Fault(
        "lightning_slowmo/communication/waits.py",
        "    wait.explained |= overdue\n",
        "",
        "tests/communication/test_waits.py::test_a_long_wait_names_its_collective_and_the_missing_rank_with_its_step",
    ),
    "the_watchdog_reports_the_last_failure": Fault(
        "lightning_slowmo/communication/watchdog.py",
        'self._store.compare_set("cause", "", cause)',
        'self._store.set("cause", cause)',
        "tests/communication/test_watchdog.py::test_the_first_failure_is_named_and_not_those_that_follow_from_it",
    ),
    "an_nccl_group_is_aborted_twice": Fault(
        "lightning_slowmo/communication/watchdog.py",
        "if group not in _aborts:",
        "if group not in _aborts or not _aborts[group].is_alive():",
        "tests/communication/test_workers.py::test_a_group_is_aborted_once_and_a_second_caller_waits_for_that_abort",
    ),
    "a_state_server_accepts_any_secret": Fault(
        "lightning_slowmo/elastic/client.py",
        "if not hmac.compare_digest(reply.encode(),",
        'if side == "guest" and not hmac.compare_digest(reply.encode(),',
        "tests/elastic/test_state_transfer.py::test_a_worker_serves_its_state_only_to_peers_that_have_its_secret",
    ),
    "a_worker_waits_forever_for_a_frozen_rendezvous": Fault(
        "lightning_slowmo/elastic/client.py",
        "                pinged = True\n",
        "",
        "tests/elastic/test_rendezvous.py::"
        "test_a_worker_waits_for_a_quorum_while_the_server_answers_pings_and_gives_a_frozen_server_up",
    ),
    "a_worker_with_other_settings_joins": Fault(
        "lightning_slowmo/elastic/joining.py",
        '        self._check_signature(members[0]["signature"])\n',
        "",
        "tests/elastic/test_state_transfer.py::test_a_second_run_at_one_rendezvous_needs_its_own_name",
    ),
    "a_diverged_elastic_worker_joins_the_sync": Fault(
        "lightning_slowmo/elastic/membership.py",
        "norms(self.replica.parameters()).isfinite().all()",
        "norms(self.replica.parameters()).isfinite().any()",
        "tests/elastic/test_membership.py::test_a_diverged_worker_leaves_with_an_error",
    ),
    "a_merge_keeps_the_slow_state": Fault(
        "lightning_slowmo/elastic/outage.py",
        "    for runtime in replica.all_runtimes():\n        runtime.state.clear()\n",
        "",
        "tests/elastic/test_outage.py::test_workers_merge_into_their_weighted_average_and_stay_equal[slowmo-(26, 9)]",
    ),
    "a_quorum_averages_in_place": Fault(
        "lightning_slowmo/elastic/quorum.py",
        'super().mean(x.to("cpu", copy=True))',
        'super().mean(x.to("cpu"))',
        "tests/elastic/test_quorum.py::"
        "test_an_abandoned_collective_that_a_late_peer_completes_does_not_change_its_tensor[mean]",
    ),
    "a_rollback_keeps_the_slow_state_of_the_failed_sync": Fault(
        "lightning_slowmo/elastic/quorum.py",
        "in (*dictionaries, *slow_states):",
        "in dictionaries:",
        "tests/elastic/test_membership_algorithms.py::"
        "test_a_sync_that_fails_on_one_worker_is_rolled_back_on_all[sparse messages with weights]",
    ),
    "a_sync_commits_without_a_frozen_member": Fault(
        "lightning_slowmo/elastic/coordinator.py",
        "ok = self.results.keys() == members.keys() and all(self.results.values())",
        "ok = all(self.results.values())",
        "tests/elastic/test_rendezvous.py::test_a_sync_with_a_frozen_member_is_aborted",
    ),
    "a_worker_is_admitted_with_an_outdated_state": Fault(
        "lightning_slowmo/elastic/coordinator.py",
        'message["loaded"] == self.sync_id != ""',
        'self.sync_id != ""',
        "tests/elastic/test_rendezvous.py::test_a_joining_worker_is_admitted_only_with_the_state_of_the_last_sync",
    ),
    "a_late_member_commits_an_aborted_sync": Fault(
        "lightning_slowmo/elastic/coordinator.py",
        'write({"ok": False}, writer)',
        'write({"ok": message["ok"]}, writer)',
        "tests/elastic/test_rendezvous.py::test_a_sync_with_a_frozen_member_is_aborted",
    ),
    "steps_beat_commits_within_a_run": Fault(
        "lightning_slowmo/elastic/coordinator.py",
        '(peer["syncs"], peer["sync_id"] == self.sync_id, run_rank(peer))',
        "run_rank(peer)",
        "tests/elastic/test_rendezvous_surviving_run.py::test_within_a_run_more_commits_beat_more_steps",
    ),
    "elastic_messages_can_run_code": Fault(
        "lightning_slowmo/elastic/state.py",
        '"cpu", weights_only=True)',
        '"cpu", weights_only=False)',
        "tests/elastic/test_state_transfer.py::test_state_that_cannot_be_sent_is_named",
    ),
    "a_joiner_gets_the_state_of_another_sync": Fault(
        "lightning_slowmo/elastic/state_transfer.py",
        'self.state if self.sync_id == request["load"] else None',
        "self.state",
        "tests/elastic/test_state_transfer.py::test_a_worker_does_not_serve_the_state_of_another_sync",
    ),
    "a_joiner_accepts_a_truncated_state": Fault(
        "lightning_slowmo/elastic/state_transfer.py",
        'raise ConnectionError("the peer closed the connection")',
        "return",
        "tests/elastic/test_state_transfer.py::test_a_state_that_ends_early_is_an_error",
    ),
    "workers_share_the_noise_of_a_compressor": Fault(
        "lightning_slowmo/compression/base.py",
        'f"{seed} {rank} {round}"',
        'f"{seed} {round}"',
        "tests/compression/test_all_compressors.py::test_seeded_generators_differ_by_seed_rank_and_round",
    ),
    "compressors_compute_float64_in_float32": Fault(
        "lightning_slowmo/compression/base.py",
        "x.detach().to(compute_dtype(x.dtype))",
        "x.detach().to(torch.float32)",
        "tests/compression/test_all_compressors.py::test_float64_is_carried_in_float64[Identity()]",
    ),
    "qsgd_divides_a_bucket_of_zeros_by_zero": Fault(
        "lightning_slowmo/compression/quantizers.py",
        "        norm.clamp_(min=torch.finfo(norm.dtype).tiny)\n",
        "",
        "tests/kernels/test_fused_codecs.py::test_the_fused_codec_draws_the_same_noise_and_breaks_ties_alike",
    ),
    "sign_sends_zero_as_negative": Fault(
        "lightning_slowmo/compression/quantizers.py",
        "pack((x >= 0).view",
        "pack((x > 0).view",
        "tests/compression/test_all_compressors.py::test_the_error_of_sign_matches_its_formula[0]",
    ),
    "random_k_prefers_elements_of_short_strata": Fault(
        "lightning_slowmo/compression/sparsifiers.py",
        "begin + (index + shift) % d",
        "begin + index",
        "tests/compression/test_all_compressors.py::test_random_k_keeps_every_element_equally_often",
    ),
    "a_migration_loses_the_loss_scaler": Fault(
        "lightning_slowmo/engine/migrations/files.py",
        '{"precision": scaler[0]} if scaler else {}',
        "{}",
        "tests/compat/test_checkpoints.py::"
        "test_each_worker_continues_with_its_own_loss_scale_from_a_checkpoint_of_today_and_of_0_2",
    ),
    "a_frozen_parameter_misses_its_last_average": Fault(
        "lightning_slowmo/engine/membership/agreement.py",
        "if (p in left and p in trained) or p in evidence.resting]",
        "if p in left and p not in trained]",
        "tests/engine/test_trained.py::"
        "test_a_frozen_layer_leaves_the_syncs_equal_and_returns_with_its_first_gradient[case3-3]",
    ),
    "a_toggled_layer_counts_as_frozen_for_good": Fault(
        "lightning_slowmo/engine/freezing.py",
        "            self.toggled.add(p)\n",
        "            pass\n",
        "tests/engine/test_freezing.py::test_freezing_a_layer_between_its_steps_or_for_each_validation_changes_nothing",
    ),
    "a_zero_of_one_worker_is_a_zero_of_the_average": Fault(
        "lightning_slowmo/engine/tensors/common_values.py",
        "torch.bitwise_and",
        "torch.bitwise_or",
        "tests/engine/tensors/test_common_values.py::test_a_zero_of_some_workers_is_averaged_like_any_value",
    ),
    "a_streamed_sync_applies_a_diverged_workers_values": Fault(
        "lightning_slowmo/engine/membership/fixed.py",
        'known or any("nonfinite" in wait().anywhere for wait in unread)',
        "known",
        "tests/engine/membership/test_recovery.py::"
        "test_a_streamed_sync_with_a_diverged_worker_is_discarded_at_any_step_of_the_period[lean-2]",
    ),
    "closing_a_lease_gives_up_after_a_lost_race": Fault(
        "lightning_slowmo/engine/membership/lease.py",
        "        while self._closed_for < agreement:\n",
        "        if self._closed_for < agreement:\n",
        "tests/engine/membership/test_lease.py::"
        "test_processes_of_any_speed_agree_after_the_same_step_within_a_lease_of_the_fastest[0]",
    ),
    "a_reset_worker_keeps_its_nan_moments": Fault(
        "lightning_slowmo/engine/membership/recovery.py",
        "        if not ok:\n            reset_state(runtime.optimizer, runtime.held_parameters())\n",
        "",
        "tests/algorithms/test_all_compressed.py::"
        "test_nonfinite_values_raise_or_are_skipped_but_never_reach_other_workers[case0-3]",
    ),
    "a_reset_counts_the_diverged_workers_zeros": Fault(
        "lightning_slowmo/engine/membership/recovery.py",
        "(workers.size / sum(shares.values()))",
        "1",
        "tests/engine/membership/test_recovery.py::"
        "test_all_workers_continue_from_the_average_of_those_that_have_not_diverged[3]",
    ),
    "a_resume_accepts_a_newer_format": Fault(
        "lightning_slowmo/engine/migrations/files.py",
        '.get("format", 3)) > FORMAT:',
        '.get("format", 3)) > FORMAT + 1:',
        "tests/compat/test_checkpoints.py::test_a_missing_file_and_a_later_format_are_named",
    ),
    "machines_resume_from_different_checkpoints": Fault(
        "lightning_slowmo/checkpoints/checkpoint.py",
        "if found != gathered[0]]:",
        "if found[0] != gathered[0][0]]:",
        "tests/engine/tensors/test_state.py::test_a_checkpoint_in_an_optimizers_evaluation_mode_resumes_exactly[name]",
    ),
    "ranks_with_their_files_resume_without_the_others": Fault(
        "lightning_slowmo/checkpoints/checkpoint.py",
        "    if problems:\n",
        "    if problem:\n",
        "tests/checkpoints/test_checkpoint.py::"
        "test_a_missing_per_worker_file_resumes_from_the_averaged_model_with_a_warning",
    ),
    "a_failed_rename_of_any_kind_becomes_a_copy": Fault(
        "lightning_slowmo/checkpoints/mounts.py",
        "        if error.errno not in REFUSED:\n            raise\n",
        "",
        "tests/checkpoints/test_mounts.py::test_a_rename_that_fails_with_a_disk_error_leaves_the_previous_checkpoint",
    ),
    "a_partial_per_worker_file_stays_on_a_full_disk": Fault(
        "lightning_slowmo/checkpoints/saving.py",
        "self._io.remove_checkpoint(file)  # a partial file would keep the disk full",
        "pass",
        "tests/checkpoints/test_saving.py::"
        "test_a_per_worker_file_that_cannot_be_written_leaves_no_part_and_the_run_goes_on",
    ),
    "an_asynchronous_save_writes_live_tensors": Fault(
        "lightning_slowmo/checkpoints/saving.py",
        'copied(t, "cpu")',
        't.detach().to("cpu")',
        "tests/checkpoints/test_saving.py::test_an_asynchronous_plugin_writes_the_state_as_it_was_at_the_save",
    ),
    "a_save_writes_into_a_linked_folder": Fault(
        "lightning_slowmo/checkpoints/worker_files.py",
        "_remove_link(folder := worker_folder(path))",
        "folder = worker_folder(path)",
        "tests/checkpoints/test_saving.py::"
        "test_a_save_replaces_a_link_to_the_folder_of_another_checkpoint_and_leaves_its_files",
    ),
    "a_save_overwrites_the_previous_per_worker_files": Fault(
        "lightning_slowmo/checkpoints/saving.py",
        "worker_files.unused_file(",
        "worker_files.worker_file_to_write(",
        "tests/checkpoints/test_saving.py::test_every_state_of_an_overwritten_checkpoint_resumes_exactly[disk]",
    ),
    "a_cleanup_removes_the_files_of_a_later_save": Fault(
        "lightning_slowmo/checkpoints/cleanup.py",
        " and name_in(file) == change.name:",
        ":",
        "tests/checkpoints/test_cleanup.py::"
        "test_a_removal_spares_the_files_that_a_later_save_has_written_to_the_same_path",
    ),
    "the_search_for_exports_imports_what_a_file_names": Fault(
        "lightning_slowmo/checkpoints/exports.py",
        '("collections", "OrderedDict") else _Placeholder',
        '("collections", "OrderedDict") else super().find_class(module, name)',
        "tests/checkpoints/test_exports.py::test_no_function_that_a_file_names_is_called",
    ),
    "a_failing_disk_counts_as_a_deletion": Fault(
        "lightning_slowmo/checkpoints/search.py",
        "return isinstance(error, FileNotFoundError)",
        "return True",
        "tests/checkpoints/test_cleanup.py::"
        "test_a_node_removes_its_files_if_the_checkpoint_is_gone_and_not_if_the_disk_fails[failing]",
    ),
    "an_unfinished_search_proves_a_deletion": Fault(
        "lightning_slowmo/checkpoints/search.py",
        "                found.is_complete = False\n",
        "",
        "tests/checkpoints/test_tracker.py::test_a_search_that_ends_in_a_large_folder_proves_no_deletion",
    ),
    "a_rank_steps_beyond_max_steps": Fault(
        "lightning_slowmo/strategies/fit/step_limit.py",
        '            self._patches.shadow(optimizer, "step", _only_run_closure)\n',
        "            pass\n",
        "tests/strategies/fit/test_step_limit.py::"
        "test_a_rank_that_another_needs_in_a_further_batch_runs_it_without_an_update",
    ),
    "one_rank_stops_alone": Fault(
        "lightning_slowmo/strategies/fit/stopping.py",
        '        self._trainer.should_stop = self._stop_state == "unanimous"\n',
        "",
        "tests/strategies/test_trainer_uneven.py::test_workers_with_uneven_data_take_equal_steps_and_stop_together",
    ),
    "an_exception_saves_diverged_weights": Fault(
        "lightning_slowmo/strategies/hooks/checkpoints.py",
        "        if self._diverged_before_exception():\n            rank_zero_warn(",
        "        if False:\n            rank_zero_warn(",
        "tests/strategies/test_trainer_faults.py::"
        "test_the_link_to_the_last_checkpoint_stays_if_an_exception_finds_the_weights_diverged",
    ),
    "a_failing_exception_hook_prevents_the_teardown": Fault(
        "lightning_slowmo/strategies/base.py",
        "            self.on_exception(first)\n            self.teardown()\n",
        "",
        "tests/strategies/test_base_failed_fits.py::test_all_patches_are_undone_if_a_hook_for_exceptions_raises_too",
    ),
    "a_resume_loses_the_workers_loss_scale": Fault(
        "lightning_slowmo/strategies/hooks/checkpoints.py",
        'if extra.get("precision"):',
        'if extra.get("scaler"):',
        "tests/compat/test_checkpoints.py::"
        "test_each_worker_continues_with_its_own_loss_scale_from_a_checkpoint_of_today_and_of_0_2",
    ),
    "slurms_signal_waits_for_the_validation": Fault(
        "lightning_slowmo/strategies/hooks/averaged_model.py",
        "            self._stopping.interruptible = True\n",
        "            pass\n",
        "tests/strategies/fit/test_stopping.py::test_slurms_signal_saves_at_once_in_a_validation",
    ),
}
