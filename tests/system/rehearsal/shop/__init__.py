"""The application. It is copied out of the checkout, and runs on the test hosts."""
