-- The sum of payments of each store in each half-year of 2024 and 2025, from 6:00 until 23:00.
WITH totals AS (
  SELECT extract(year FROM created_at) AS year,
         CASE WHEN extract(month FROM created_at) <= 6 THEN 1 ELSE 2 END AS half,
         store_id, sum(final_amount) AS payments
  FROM transactions
  WHERE created_at >= TIMESTAMP '2024-01-01' AND created_at < TIMESTAMP '2026-01-01'
    AND extract(hour FROM created_at) BETWEEN 6 AND 22
  GROUP BY 1, 2, 3
)
SELECT year, half, store_name, payments
FROM totals JOIN stores USING (store_id)
ORDER BY 1, 2, 3
