# Prints as_in_r.json: each model's coefficients, then its standard errors, then a Cox model's concordance.
library(splines)
library(survival)

read_site <- function(site) cbind(read.csv(paste0(site, ".csv"), na.strings = ""), site)
rows <- do.call(rbind, lapply(c("a", "b", "c"), read_site))
rows$id <- seq_len(nrow(rows))

numbers <- function(fit, covariance = vcov(fit)) c(coef(fit), sqrt(diag(covariance)), fit$concordance["concordance"])
hc1 <- function(fit) {
  x <- model.matrix(fit)
  bread <- solve(crossprod(x))
  bread %*% crossprod(x * resid(fit)) %*% bread * nrow(x) / fit$df.residual
}

linear <- lm(died ~ drug + age, rows)
results <- list(
  "strata" = numbers(coxph(Surv(days, died) ~ drug + age + strata(site, stage), rows)),
  "late entry" = numbers(coxph(Surv(entry, days, died) ~ drug + strata(site, stage, ward), rows, cluster = id)),
  "natural spline" = numbers(
    glm(died ~ ns(age, knots = c(45, 60), Boundary.knots = c(30, 80)), binomial, rows, epsilon = 1e-14)
  ),
  "spline by group" = numbers(lm(days ~ drug * ns(age, knots = 50, Boundary.knots = c(10, 90)), rows)),
  "risk difference" = numbers(linear, hc1(linear))
)
lines <- sprintf('  "%s": [%s]', names(results), sapply(results, function(values) toString(signif(values, 10))))
cat("{", paste(lines, collapse = ",\n"), "}", sep = "\n")
