"""The hooks of the Trainer's strategies, by topic. ``EngineStrategy`` inherits them all."""
