-- The five tables, over the topics into which `run` loads the CSV files. A record is one line of CSV.
CREATE OR REPLACE EXTERNAL TABLE stores (store_id INT, store_name VARCHAR)
STORED AS CSV LOCATION 'aklight:///shop/stores';

CREATE OR REPLACE EXTERNAL TABLE products (product_id INT, product_name VARCHAR, price DECIMAL(10, 2))
STORED AS CSV LOCATION 'aklight:///shop/products';

CREATE OR REPLACE EXTERNAL TABLE users (user_id INT, birthdate DATE)
STORED AS CSV LOCATION 'aklight:///shop/users';

CREATE OR REPLACE EXTERNAL TABLE transactions (
  transaction_id VARCHAR, store_id INT, user_id INT, final_amount DECIMAL(10, 2), created_at TIMESTAMP
) STORED AS CSV LOCATION 'aklight:///shop/transactions';

CREATE OR REPLACE EXTERNAL TABLE items (
  transaction_id VARCHAR, product_id INT, quantity INT, subtotal DECIMAL(10, 2), created_at TIMESTAMP
) STORED AS CSV LOCATION 'aklight:///shop/items';
