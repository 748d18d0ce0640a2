"""Files on disk, in object storage, on the web and on the Hugging Face Hub."""
