"""What earlier versions offered and saved, where today's code does not know it any more."""
