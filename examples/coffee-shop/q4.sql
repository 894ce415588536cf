-- The three customers with the most purchases in each store, in 2024 and 2025, with their birth dates.
-- Of customers with equally many purchases, the one with the lower number comes first.
WITH counts AS (
  SELECT store_id, user_id, count(*) AS purchases
  FROM transactions
  WHERE user_id IS NOT NULL
    AND created_at >= TIMESTAMP '2024-01-01' AND created_at < TIMESTAMP '2026-01-01'
  GROUP BY 1, 2
), ranked AS (
  SELECT *, row_number() OVER (PARTITION BY store_id ORDER BY purchases DESC, user_id) AS place FROM counts
)
SELECT store_name, place, user_id, purchases, birthdate
FROM ranked JOIN stores USING (store_id) JOIN users USING (user_id)
WHERE place <= 3
ORDER BY 1, 2
