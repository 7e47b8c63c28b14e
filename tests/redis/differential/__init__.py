"""Sends the same random commands to Valkey and to three nodes, and compares replies and data."""
