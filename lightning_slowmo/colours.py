"""The colours of the main strategies, which every plot uses. They are safe for colour-blind readers."""

COLOURS = {"ddp": "#777777", "local_sgd": "#0072B2", "slowmo": "#D55E00", "lean": "#009E73", "quantized": "#332288"}
