"""Threads, event loops and cancellation: what lets blocking code and asyncio programs use a peer."""
