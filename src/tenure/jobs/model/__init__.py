"""The records of jobs, and the rules that change them. Nothing here talks to a backend."""
