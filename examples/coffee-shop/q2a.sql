-- The product of which most was sold, for each month of 2024 and 2025.
WITH monthly AS (
  SELECT date_trunc('month', created_at) AS month, product_id, sum(quantity) AS sold
  FROM items
  WHERE created_at >= TIMESTAMP '2024-01-01' AND created_at < TIMESTAMP '2026-01-01'
  GROUP BY 1, 2
), ranked AS (
  SELECT *, rank() OVER (PARTITION BY month ORDER BY sold DESC) AS place FROM monthly
)
SELECT CAST(month AS DATE) AS month, product_name, sold
FROM ranked JOIN products USING (product_id)
WHERE place = 1
ORDER BY 1, 2
