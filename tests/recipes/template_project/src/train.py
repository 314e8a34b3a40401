"""The project's own training script, which knows nothing of lightning-slowmo."""

import hydra
import lightning as L
from hydra.utils import instantiate


@hydra.main(version_base="1.3", config_path="../configs", config_name="train")
def main(cfg):
    L.seed_everything(cfg.seed, workers=True)
    data, model = instantiate(cfg.data), instantiate(cfg.model)
    callbacks, loggers = ([instantiate(node) for node in cfg.get(key, {}).values()] for key in ("callbacks", "logger"))
    instantiate(cfg.trainer, callbacks=callbacks, logger=loggers).fit(model, data)


if __name__ == "__main__":
    main()
