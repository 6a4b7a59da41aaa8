"""The connections between the sites' services, and the documents, files and tunnels that they carry."""
