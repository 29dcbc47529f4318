"""Code that serves only the logs of earlier releases, and clusters that still have such members."""
