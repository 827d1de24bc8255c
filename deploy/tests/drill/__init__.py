"""`make drill`: a job on Docker containers must recover from each fault with no operator."""
