"""The workload of the fault tests: a job over the flights example, and the rows of an undisturbed run."""

from chaos import SQL, compare, undisturbed

__all__ = ["SQL", "compare", "undisturbed"]
