"""Tests of the etcd port, also in comparison with a real etcd."""
