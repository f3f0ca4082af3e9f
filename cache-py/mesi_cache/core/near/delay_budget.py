"""A limit on how much clients may delay writes by releasing their copies late.

Without it, a token that may only read could slow down all writers indefinitely. A client can open
any number of sessions, so the delays are charged to its *account*: its token and its address.
"""

from typing import NamedTuple

FREE_DELAY_MS = 100  # A busy or distant client may need this long for each release.
MAX_DEBT_MS = 3_000
REPAYMENT_RATE = 0.05  # The share of the time for which an account may delay writes on average.


class _Debt(NamedTuple):
    charged_until_ms: float = 0.0  # The end of the latest delay. Overlapping delays count once.
    repaid_at_ms: float = 0.0
    is_barred: bool = False  # Whether the account gets no copies until `repaid_at_ms`.


class DelayBudget:
    """A leaky bucket of delays for each account."""

    def __init__(self) -> None:
        self._debts: dict[str, _Debt] = {}

    def charge(self, account: str, revoked_ms: float, now_ms: float) -> bool:
        """Record a release that took over `FREE_DELAY_MS`. Return whether that bars the account."""
        self._debts = {
            name: debt for name, debt in self._debts.items() if debt.repaid_at_ms > now_ms
        }
        debt = self._debts.get(account, _Debt())
        delay_ms = now_ms - max(revoked_ms + FREE_DELAY_MS, debt.charged_until_ms)
        repaid_at_ms = max(debt.repaid_at_ms, now_ms) + delay_ms / REPAYMENT_RATE
        is_barred = debt.is_barred or (repaid_at_ms - now_ms) * REPAYMENT_RATE > MAX_DEBT_MS
        self._debts[account] = _Debt(now_ms, repaid_at_ms, is_barred)
        return is_barred and not debt.is_barred

    def is_barred(self, account: str, now_ms: float) -> bool:
        """Return whether the clients of `account` must not get copies."""
        debt = self._debts.get(account)
        return debt is not None and debt.is_barred and now_ms < debt.repaid_at_ms
