-- What did each customer buy in the year? The twelve months are as Excel saved them: in Windows-1252, with a title, a total, and since October with
-- a column more.
SELECT c.Name, SUM(s.Betrag) AS Umsatz
FROM 'examples/office/sales' /*+ OPTIONS('csv.charset' = 'windows-1252') */ AS s
JOIN 'examples/office/customers.xlsx' AS c ON s.Kunde = c.Nr
GROUP BY c.Name ORDER BY Umsatz DESC;

-- Which quarter was the best?
SELECT QUARTER(Datum) AS Quartal, SUM(Betrag) AS Umsatz
FROM 'examples/office/sales' /*+ OPTIONS('csv.charset' = 'windows-1252') */
GROUP BY QUARTER(Datum) ORDER BY Umsatz DESC LIMIT 1;

-- Which pages did visitors not find, and how often?
SELECT path, COUNT(*) AS n FROM 'examples/office/access.log' /*+ OPTIONS('format' = 'nginx') */
WHERE status = 404 GROUP BY path ORDER BY n DESC, path;
