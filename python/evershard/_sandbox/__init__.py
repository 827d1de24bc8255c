"""The throwaway directory in which ``check_resume`` and ``evershard-chaos`` run a script. The client obeys it."""
