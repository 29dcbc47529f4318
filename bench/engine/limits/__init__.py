"""The best that this disk, loopback interface and interpreter can do."""
