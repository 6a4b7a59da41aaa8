"""The unsigned notices that members exchange beside a round's messages, and their delivery."""
