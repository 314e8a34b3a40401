"""The device mesh of the sharded strategies: workers of consecutive ranks, each with a replica of the model."""

from typing import Any, Literal

from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from lightning_slowmo.communication.process_groups import creating_groups

DIMENSIONS = "worker", "data_parallel", "tensor_parallel"


class WorkerMesh:
    """Give the ModelParallelStrategy of the Trainer or of Fabric the device mesh of one worker.

    Attributes:
        sizes: the requested workers, data-parallel size and tensor-parallel size.
    """

    sizes: tuple[int | None, int | Literal["auto"], int]
    _device_mesh: DeviceMesh | None

    def _build_mesh(self: Any, default_workers: int) -> DeviceMesh:
        """Collective: return the mesh of all processes, and make this worker's part the strategy's ``device_mesh``.

        Raises:
            ValueError: if the sizes do not fit the number of processes.
        """
        workers, data, tensor = self.sizes
        workers = default_workers if workers is None else workers
        data = self.world_size // max(workers * tensor, 1) if data == "auto" else data
        if workers * data * tensor != self.world_size:
            sizes = f"workers={workers} times data_parallel_size={data} times tensor_parallel_size={tensor}"
            raise ValueError(f"{sizes} must be the number of processes, {self.world_size}.")
        with creating_groups():
            mesh = init_device_mesh(self.root_device.type, (workers, data, tensor), mesh_dim_names=DIMENSIONS)
        self._device_mesh = mesh[DIMENSIONS[1:]]
        return mesh

    @property
    def distributed_sampler_kwargs(self: Any) -> dict[str, Any]:
        """Give each process different data, except within a tensor-parallel group."""
        tensor = self.device_mesh["tensor_parallel"].size()
        return {"num_replicas": self.world_size // tensor, "rank": self.global_rank // tensor}
