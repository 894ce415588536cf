-- The transactions of 75 or more, in 2024 and 2025, from 6:00 until 23:00.
SELECT transaction_id, final_amount
FROM transactions
WHERE created_at >= TIMESTAMP '2024-01-01' AND created_at < TIMESTAMP '2026-01-01'
  AND extract(hour FROM created_at) BETWEEN 6 AND 22
  AND final_amount >= 75
ORDER BY transaction_id
