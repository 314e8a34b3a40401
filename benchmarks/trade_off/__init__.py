"""Time to DDP's accuracy over slow links, against what people would use instead."""
