"""Fault-tolerant elastic training: the membership of workers that join and leave, and the rendezvous server.

These are the events that concern a worker:

* If it is killed, the next sync proceeds without it. If that happens during a sync, or it freezes there, the others
  roll back and retry.
* If it joins, it loads weights, slow state, optimizer state, schedulers and step counts from a peer after the next
  sync, while the others train. Tensors that it already has are not sent.
* If it cannot connect to another worker, as many as possible continue. The excluded one logs which peers are
  unreachable, and retries with exponential backoff of up to 5 minutes.
* If its link is slow, loading may take any time. If its syncs would cost more steps than it adds, it is excluded with a
  warning.
* If it is a straggler, syncs are announced early, so it starts no step that would end late. Its weight in the average
  is its step count.
* If it misses ``grace``, the sync proceeds without it, and it reloads the state. If it missed only this sync, it
  reapplies its local update.
* If it freezes, unfreezes or adds layers, they are averaged over the workers that train them. A joining Trainer takes
  over its peer's layers.
* If its parameters become NaN, it stops with an error, and the others continue.
* If it finishes or stops early, all end at the next sync with the same model. A returning worker of that run gets an
  error, and a new worker starts a new run.
* If fewer than ``min_workers`` are live, training pauses at the next sync, unless a worker has finished.

These concern the rendezvous server:

* If it is lost, each worker syncs with itself as ``outage.py`` describes, and keeps its shard of the data.
* If it is frozen, a worker that waits for it pings it after 10 seconds, and counts it as lost after 10 more.
* If it is restarted under the same address, the next sync averages the workers exactly, weighted by their steps since
  they last synced together. It takes no outer step, and slow momentum and error-feedback residuals restart.
* If it is still away when training ends, a worker waits for three times ``grace``. It then warns, and ``fit`` returns
  that worker's own model.

After restarts and partitions, workers can hold different states. ``coordinator.py`` says which one wins. The other
workers load it, or stop with an error if they would lose progress.
"""
