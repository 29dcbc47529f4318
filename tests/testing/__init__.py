"""The conformance suites, run against built-in and deliberately faulty implementations."""
