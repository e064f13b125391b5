threshold: 500
