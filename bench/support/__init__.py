"""What the stages share: child processes, load, figures, the report and a simulated disk."""
